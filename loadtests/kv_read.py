"""A read-heavy load, as for a cache or configuration: 19 reads per write."""

from dkv_harness.load.dkv_users import KvUser, ReadHeavyUser, install

__all__ = ["KvUser", "ReadHeavyUser", "install"]
