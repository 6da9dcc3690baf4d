"""The path under which the reference names the clock of locks, ``now``. Programs may import it from here."""

from dkv.client.locking.locks import now

__all__ = ["now"]
