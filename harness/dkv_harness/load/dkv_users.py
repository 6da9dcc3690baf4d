"""The users that Locust starts: ``locust -f "$(dkv-harness loadtests)"`` names this file.

Locust imports it under its bare name, with this folder on the path, so the name must not be another module's.
"""

from typing import Any

from dkv_harness.load.run import install
from dkv_harness.load.user import KvUser
from dkv_harness.load.watching_user import WatchingUser

install()


def _tasks(*, get: int, set: int, delete: int = 0, scan: int = 0, txn: int = 0) -> list[Any]:
    """Return a list with each task as often as its weight says. Locust draws from it at random."""
    usual = [KvUser.get] * get + [KvUser.set] * set + [KvUser.delete] * delete
    return usual + [KvUser.scan] * scan + [KvUser.txn] * txn


class MixedUser(KvUser):
    """Ten reads to four writes and a delete: what most runs want. Four users in six, if all kinds are started."""

    weight = 4
    tasks = _tasks(get=10, set=4, delete=1)


class ReadHeavyUser(KvUser):
    """Nineteen reads to a write: caches, configuration. One user in six."""

    weight = 1
    tasks = _tasks(get=19, set=1)


class WriteHeavyUser(KvUser):
    """Nine writes to a read: what costs the cluster most. One user in six."""

    weight = 1
    tasks = _tasks(get=1, set=8, delete=1)


class WideUser(KvUser):
    """Pages of keys and transactions beside reads and writes. Only if it is named: the first release has neither."""

    only_by_name_or_file = "kv_wide.py"
    tasks = _tasks(get=4, set=2, scan=2, txn=2)


class WatchUser(WatchingUser):
    """Writes a key and watches it: the delay of events, and missed ones as failures. Only if it is named."""

    only_by_name_or_file = "kv_watch.py"
    tasks = [WatchingUser.watch]  # noqa: RUF012 - Locust's own attribute
