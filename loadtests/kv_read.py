"""A read-heavy load, as for a cache or configuration: 19 reads per write."""

from dkv_harness.load.dkv_users import KvUser, install
from locust import tag, task

__all__ = ["KvUser", "ReadHeavyUser", "install"]


class ReadHeavyUser(KvUser):
    weight = 1

    @task(19)
    @tag("get", "read")
    def read(self) -> None:
        self.get()

    @task(1)
    @tag("set", "write")
    def write(self) -> None:
        self.set()
