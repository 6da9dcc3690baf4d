"""Ten reads to four writes and a delete: the user that most runs want."""

from dkv_harness.load.dkv_users import KvUser, MixedUser, install

__all__ = ["KvUser", "MixedUser", "install"]
