"""Measures the delay of watch events, and fails on missed ones: ``locust -f loadtests/ WatchUser``."""

from dkv_harness.load.dkv_users import KvUser, WatchingUser, install
from locust import tag, task

__all__ = ["KvUser", "WatchUser", "install"]


class WatchUser(WatchingUser):
    only_by_name_or_file = "kv_watch.py"

    @task(1)
    @tag("watch")
    def write_and_watch(self) -> None:
        self.watch()
