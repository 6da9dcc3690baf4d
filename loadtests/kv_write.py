"""A write-heavy load, the most expensive for the cluster: 9 writes per read."""

from dkv_harness.load.dkv_users import KvUser, install
from locust import tag, task

__all__ = ["KvUser", "WriteHeavyUser", "install"]


class WriteHeavyUser(KvUser):
    weight = 1

    @task(1)
    @tag("get", "read")
    def read(self) -> None:
        self.get()

    @task(8)
    @tag("set", "write")
    def write(self) -> None:
        self.set()

    @task(1)
    @tag("delete", "write")
    def remove(self) -> None:
        self.delete()
