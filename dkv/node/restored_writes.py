"""Counts the writes that clients have made on a node since it was restored from a backup.

The revision cannot be used for this, because dkv's internal writes raise it too. The count is taken from the change
history instead. That history is empty after a restore and is saved in checkpoints, so the count survives a restart.
"""

from __future__ import annotations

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
        """Return how many key changes clients have made since the restore.

        Expiries are not counted. If any lock has been granted, the count is one higher.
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

        The node writes its own row of the member list at its first start. So a fencing token above that row's revision
        was granted after the restore.
        """
        machine = self._routing.home.replica.machine
        row = machine.system.get(key_of(self._routing.me))
        return row is not None and machine.locks.token > row.revision
