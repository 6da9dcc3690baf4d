"""A write-heavy load, the most expensive for the cluster: 9 writes per read."""

from dkv_harness.load.dkv_users import KvUser, WriteHeavyUser, install

__all__ = ["KvUser", "WriteHeavyUser", "install"]
