"""A general-purpose load: 10 gets for every 4 sets and 1 delete."""

from dkv_harness.load.dkv_users import KvUser, install
from locust import tag, task

__all__ = ["KvUser", "MixedUser", "install"]


class MixedUser(KvUser):
    weight = 4

    @task(10)
    @tag("get", "read")
    def read(self) -> None:
        self.get()  # a key drawn by --dkv-keys and --dkv-zipf; or self.get("colour")

    @task(4)
    @tag("set", "write")
    def write(self) -> None:
        self.set()  # a value of --dkv-value-size; or self.set("colour", "green")

    @task(1)
    @tag("delete", "write")
    def remove(self) -> None:
        self.delete()
