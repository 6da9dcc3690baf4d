"""A load of scans and transactions as well as gets and sets: ``locust -f loadtests/ WideUser``."""

from dkv_harness.load.dkv_users import KvUser, WideUser, install

__all__ = ["KvUser", "WideUser", "install"]
