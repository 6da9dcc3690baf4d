"""The delay from a write to its event, and missed events as failures: ``locust -f loadtests/ WatchUser``."""

from dkv_harness.load.dkv_users import KvUser, WatchUser, install

__all__ = ["KvUser", "WatchUser", "install"]
