"""Keeps the import path of ``AsyncWatch`` working that the documentation of version 0.9 gave."""

from dkv.client.watches.watch_aio import AsyncWatch

__all__ = ["AsyncWatch"]
