"""Re-exports ``AsyncWatch``, so that the import path documented in version 0.9 keeps working."""

from dkv.client.watches.watch_aio import AsyncWatch

__all__ = ["AsyncWatch"]
