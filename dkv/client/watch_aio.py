"""The path under which the reference of version 0.9 names ``AsyncWatch``. Programs may import it from here."""

from dkv.client.watches.watch_aio import AsyncWatch

__all__ = ["AsyncWatch"]
