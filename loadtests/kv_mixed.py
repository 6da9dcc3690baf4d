"""A general-purpose load: 10 gets for every 4 sets and 1 delete."""

from dkv_harness.load.dkv_users import KvUser, MixedUser, install

__all__ = ["KvUser", "MixedUser", "install"]
