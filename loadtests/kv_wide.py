"""Pages of keys and transactions beside reads and writes: ``locust -f loadtests/ WideUser``."""

from dkv_harness.load.dkv_users import KvUser, WideUser, install

__all__ = ["KvUser", "WideUser", "install"]
