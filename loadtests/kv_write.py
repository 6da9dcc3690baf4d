"""Nine writes to a read: what costs the cluster most."""

from dkv_harness.load.dkv_users import KvUser, WriteHeavyUser, install

__all__ = ["KvUser", "WriteHeavyUser", "install"]
