"""Nineteen reads to a write: caches, configuration."""

from dkv_harness.load.dkv_users import KvUser, ReadHeavyUser, install

__all__ = ["KvUser", "ReadHeavyUser", "install"]
