"""The public path of ``now``, the clock of a lock's ``held_until``."""

from dkv.client.locking.locks import now

__all__ = ["now"]
