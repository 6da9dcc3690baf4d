"""Measures the delay of watch events, and fails on missed ones: ``locust -f loadtests/ WatchUser``."""

from dkv_harness.load.dkv_users import KvUser, WatchUser, install

__all__ = ["KvUser", "WatchUser", "install"]
