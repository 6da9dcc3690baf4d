"""Counts the writes that clients have made on a node since it was restored from a backup.

The revision cannot be used for this, because dkv's internal writes raise it too. The count is taken from the change
history instead. That history is empty after a restore and is saved in checkpoints, so the count survives a restart.
"""

from typing import Final

from dkv.directory import key_of
from dkv.kv.history import EXPIRED, Place
from dkv.raft.contracts import GroupId
from dkv.sharding.local_group import LocalGroup
from dkv.sharding.routing import Routing

COUNT_MAX: Final = 10_000
"""The number of client writes at which counting stops, so that counting costs at most some tens of milliseconds."""


class RestoredWrites:
    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._places: dict[GroupId, Place] = {}
        self._changes = 0

    def count(self) -> int:
        """Return how many key changes clients have made since this node was restored from a backup.

        Key expiries are not counted. All lock grants together count as one change.
        """
        for local in self._routing.local.values():
            if self._changes < COUNT_MAX:
                self._changes += self._count_new_changes(local)
        return self._changes + self._has_granted_lock()

    def _count_new_changes(self, local: LocalGroup) -> int:
        machine = local.replica.machine
        history = machine.history
        place = self._places.get(local.id)
        if place is None or not history.reaches(place):
            place = Place(history.oldest)
        changes, self._places[local.id] = history.read(place, "", machine.revision, COUNT_MAX - self._changes)
        return sum(change.record != EXPIRED for change in changes)

    def _has_granted_lock(self) -> bool:
        """Return whether a lock has been granted since this node was restored from a backup.

        Fencing tokens are on the same scale as revisions. At its first start after the restore, the node writes its own
        entry in the member list. So a token above that entry's revision must have been granted later.
        """
        machine = self._routing.home.replica.machine
        row = machine.system.get(key_of(self._routing.me))
        return row is not None and machine.locks.token > row.revision
