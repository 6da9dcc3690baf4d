"""A load of scans and transactions as well as gets and sets: ``locust -f loadtests/ WideUser``."""

from dkv_harness.load.dkv_users import KvUser, install
from locust import tag, task

__all__ = ["KvUser", "WideUser", "install"]


class WideUser(KvUser):
    only_by_name_or_file = "kv_wide.py"

    @task(4)
    @tag("get", "read")
    def read(self) -> None:
        self.get()

    @task(2)
    @tag("set", "write")
    def write(self) -> None:
        self.set()

    @task(2)
    @tag("scan", "read")
    def read_page(self) -> None:
        self.scan()

    @task(2)
    @tag("txn", "write")
    def write_two(self) -> None:
        self.txn()
