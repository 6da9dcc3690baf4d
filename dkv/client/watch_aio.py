"""The public path of ``AsyncWatch``. It is imported on first use, because it needs asyncio."""

from dkv.client.watches.watch_aio import AsyncWatch

__all__ = ["AsyncWatch"]
