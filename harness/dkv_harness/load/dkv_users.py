"""The locustfile with dkv's user classes. ``locust -f "$(dkv-harness loadtests)"`` runs this file.

Any locustfile that imports it gets the ``--dkv-…`` flags. The directory ``loadtests/`` has the same user classes as
standalone examples for copying.

Locust puts this directory on ``sys.path`` and imports the file as a top-level module, so the file's name must not clash
with another module's.
"""

from typing import Any

from dkv_harness.load.run import install
from dkv_harness.load.users.instance_user import InstanceUser
from dkv_harness.load.users.user import KvUser
from dkv_harness.load.users.watching_user import WatchingUser

__all__ = [
    "FleetUser",
    "KvUser",
    "MixedUser",
    "ReadHeavyUser",
    "WatchUser",
    "WatchingUser",
    "WideUser",
    "WriteHeavyUser",
    "install",
]

install()


def _tasks(*, get: int, set: int, delete: int = 0, scan: int = 0, txn: int = 0) -> list[Any]:
    """Return a list that repeats each task according to its weight. Locust draws from it at random."""
    usual = [KvUser.get] * get + [KvUser.set] * set + [KvUser.delete] * delete
    return usual + [KvUser.scan] * scan + [KvUser.txn] * txn


class MixedUser(KvUser):
    """A general-purpose mix of 10 gets, 4 sets and 1 delete. By default four in six users are of this class."""

    weight = 4
    tasks = _tasks(get=10, set=4, delete=1)


class ReadHeavyUser(KvUser):
    """19 reads per write, as for a cache or configuration. By default one in six users is of this class."""

    weight = 1
    tasks = _tasks(get=19, set=1)


class WriteHeavyUser(KvUser):
    """9 writes per read, the most expensive mix for the cluster. By default one in six users is of this class."""

    weight = 1
    tasks = _tasks(get=1, set=8, delete=1)


class WideUser(KvUser):
    """A user that runs scans and transactions as well as gets and sets.

    It runs only if it is selected by name, because dkv's first release supports neither scans nor transactions.
    """

    only_by_name_or_file = "kv_wide.py"
    tasks = _tasks(get=4, set=2, scan=2, txn=2)


class WatchUser(WatchingUser):
    """Writes and watches a key, to measure event delay; a missed event is a failure. It runs only if named."""

    only_by_name_or_file = "kv_watch.py"
    tasks = [WatchingUser.watch]  # noqa: RUF012 - Locust's own attribute


class FleetUser(InstanceUser):
    """One instance of a fleet that registers, watches flags and elects a leader. It runs only if named."""

    only_by_name_or_file = "kv_fleet.py"
