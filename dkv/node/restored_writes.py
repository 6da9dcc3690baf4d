"""Counts the writes that clients have made at a restored node.

Revisions cannot tell, because dkv's own writes raise them too. A restored state begins with an empty history of
changes, which checkpoints keep, so the count is taken from there and survives a restart.
"""

from __future__ import annotations

from typing import Final

from dkv.directory import key_of
from dkv.kv.history import EXPIRED, Place
from dkv.raft.contracts import GroupId
from dkv.sharding.local_group import LocalGroup
from dkv.sharding.routing import Routing

COUNT_MAX: Final = 10_000
"""Counting stops here, so that it costs a busy node only some tens of milliseconds in all."""


class RestoredWrites:
    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._places: dict[GroupId, Place] = {}
        self._changes = 0

    def count(self) -> int:
        """Return the changes of keys, without expiries. All grants of locks together count as one more."""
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
        """The node writes its own row of the member list at its first start, so a later token is this cluster's."""
        machine = self._routing.home.replica.machine
        row = machine.system.get(key_of(self._routing.me))
        return row is not None and machine.locks.token > row.revision
