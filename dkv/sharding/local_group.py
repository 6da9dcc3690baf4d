"""Defines ``LocalGroup``, this node's replica of a Raft group with a queue for requests whose keys are locked.

Writes and reads join the queue before they go to the group's store. The queue only provides fairness. Correctness is up
to the replicated state, which decides which requests are allowed (``dkv.kv.sharded.state``). Without the queue, a
stream of small transactions could keep a scan, a move of slots or a single write waiting for ever.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dkv.errors import Busy, DkvError
from dkv.kv.sharded.entries import Ownership, Phase
from dkv.kv.sharded.key_sets import KeySet
from dkv.kv.state_machine import KeyValue
from dkv.raft.contracts import Ticket
from dkv.raft.waiters import Waiter, Waiters
from dkv.slots import slot_of
from dkv.store.group import GroupStore
from dkv.store.scans import HeldStates

if TYPE_CHECKING:
    from dkv.raft.replica import Replica

QUEUE_MAX: Final = 1024
"""The maximum number of requests that may wait for locked keys in one Raft group.

It equals the number of client requests that a node accepts at once.
"""
_NOTHING: Final = Ownership()


@dataclass(slots=True, eq=False)
class Place:
    """One request in a Raft group's queue of requests that wait for locked keys.

    ``locks`` is true if the request will lock its keys itself, and keep them locked across several log entries.
    """

    key_set: KeySet
    locks: bool
    waiter: Waiter | None = None


class LocalGroup:
    """This node's replica of a Raft group, with its store and its queue of requests that wait for locked keys.

    ``held`` has the old versions of the group's state that snapshot scans over several groups are still reading.
    """

    def __init__(self, replica: Replica[KeyValue], store: GroupStore, waiters: Waiters, held: HeldStates) -> None:
        self.id = replica.group
        self.replica = replica
        self.store = store
        self.held = held
        self._waiters = waiters
        self._queue: dict[Place, None] = {}
        self._is_due = False
        self._followed = (0, False)
        self._bytes_before_moves = 0

    @property
    def ownership(self) -> Ownership:
        shard = self.replica.machine.shard
        return _NOTHING if shard is None else shard.migration.ownership

    @contextmanager
    def queued(self, key_set: KeySet, *, locks: bool = False) -> Iterator[Place]:
        """Keep a place in the queue during the ``with`` block. Raises ``Busy`` if the queue is full."""
        if len(self._queue) >= QUEUE_MAX:
            text = f"{QUEUE_MAX} requests wait for keys of group {self.id} already. Nothing was changed; try again."
            raise Busy(text, retry_after_s=0.1)
        place = Place(key_set, locks)
        self._queue[place] = None
        try:
            yield place
        finally:
            del self._queue[place]
            self._wake_soon()

    async def wait(self, place: Place, deadline: float) -> None:
        """Wait until the request's keys are free. Raises ``Timeout``, or ``NotLeader`` if this node is deposed
        meanwhile.
        """

        def begin(ticket: Ticket) -> Waiter:
            place.waiter = waiter = Waiter("wait for keys that a transaction or a move holds", deadline, ticket)
            self._waiters.add(waiter)
            return waiter

        while self.must_wait(place):
            await self._waiters.outcome(begin)

    def must_wait(self, place: Place) -> bool:
        shard = self.replica.machine.shard
        key_set = place.key_set
        if shard is None:
            return False
        if shard.prepared.blocks(key_set):
            return True
        if self.ownership.phase is Phase.ARRIVING and not shard.migration.moving.isdisjoint(map(slot_of, key_set.keys)):
            return True
        # Only a request that takes locks waits for conflicting requests ahead of it in the queue. A reader must not,
        # since those requests may be waiting for the reader's own read lock.
        for other in self._queue if place.locks else ():
            if other is place:
                break
            if other.key_set.meets(key_set):
                return True
        return False

    def follow(self) -> None:
        """Wake the requests that wait for locked keys, or fail them if this node is no longer the leader.

        Called after each iteration of the Raft loop.
        """
        (index, led), self._followed = self._followed, (self.replica.applied_index, self.replica.is_leader)
        if led and not self.replica.is_leader:
            self.fail_waiting(self.store.not_leader)
        elif index != self.replica.applied_index:
            self._wake_soon()
            self._checkpoint_if_shrunk()

    def _checkpoint_if_shrunk(self) -> None:
        """Request a checkpoint once half of the group's data has been moved to other groups.

        Checkpoints are normally triggered by the growth of the log, and dropping the moved keys adds little to the log.
        Without a new checkpoint, every restart and every new replica would keep loading the dropped keys from the old
        one.
        """
        phase = self.ownership.phase
        size_bytes = self.replica.machine.size_bytes
        if phase is Phase.LEAVING:
            self._bytes_before_moves = max(self._bytes_before_moves, size_bytes)
        elif phase is Phase.DONE and size_bytes < self._bytes_before_moves // 2:
            self._bytes_before_moves = 0
            self.replica.state.want_checkpoint(self.replica.applied_index)

    def fail_waiting(self, why: Callable[[], DkvError]) -> None:
        """Fail all waiting requests with the error that ``why`` makes."""
        for place in self._queue:
            if place.waiter is not None:
                place.waiter.fail(why())

    def _wake_soon(self) -> None:
        if self._queue and not self._is_due:
            self._is_due = True
            asyncio.get_running_loop().call_soon(self._wake)

    def _wake(self) -> None:
        self._is_due = False
        for place in self._queue:
            if place.waiter is not None and not place.waiter.done and not self.must_wait(place):
                place.waiter.complete(None)
