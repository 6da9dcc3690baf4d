"""Tracks the requests that wait at the leader for a lock. A grant wakes only the request that got the lock.

The lock's queue itself is replicated state (``dkv.kv.locks``). This module only notifies the waiting requests. A client
that waited at a deposed leader asks the next leader, and keeps its place in the queue.
"""

from collections.abc import Callable
from typing import Final

from dkv.errors import DkvError, LeadershipLost
from dkv.kv.locks import Lock
from dkv.kv.state_machine import KeyValue

PLACE_S: Final = 5.0
"""How much longer a client's place in a lock's queue is kept than its request waits.

The extra time lets the client reach a new leader after an election without losing its place.
"""

MAY_BE_YOURS: Final = "The lock, or a place in its queue, may be yours; retry with the same id."

Wake = Callable[[DkvError | None], None]
"""A callback that gets None when the lock is granted, or an error if this node is no longer the leader."""


class LockWaiters:
    """The requests that wait for locks at one group's store.

    ``machine`` returns the current state, and ``leads`` returns whether this node is the leader.
    """

    def __init__(self, machine: Callable[[], KeyValue], leads: Callable[[], bool]) -> None:
        self._machine = machine
        self._leads = leads
        self._waiting: dict[tuple[str, str], list[Wake]] = {}
        self._seen = 0
        """The fencing token of the newest grant that ``follow`` has seen."""

    def __len__(self) -> int:
        return sum(len(each) for each in self._waiting.values())

    def get(self, name: str) -> Lock | None:
        """The lock in the local state, or None if it is free."""
        machine = self._machine()
        return machine.locks.get(name, machine.clock_ms)

    def left_ms(self, lock: Lock) -> int:
        """Return the milliseconds until the lock expires, by the replicated state's clock."""
        return lock.holder.until_ms - self._machine().clock_ms

    def wait_left_s(self, name: str, id: str) -> float:
        """Return how long the request ``id`` may still wait for the lock, or 0 if it is not in the lock's queue.

        A place in the queue has an expiry time. The wait ends ``PLACE_S`` before that time, so that the client can ask
        again without losing its place. A retry with the same idempotency id does not postpone the expiry, so it may
        wait only for the time that remains.
        """
        lock = self.get(name)
        clock_ms = self._machine().clock_ms
        until_ms = next((claim.until_ms for claim in (lock.waiting if lock else ()) if claim.id == id), clock_ms)
        return max(0.0, (until_ms - clock_ms) / 1000 - PLACE_S)

    def check_leader(self) -> None:
        """Raise ``LeadershipLost`` unless this node still leads."""
        if not self._leads():
            raise _deposed()

    def add(self, name: str, id: str, wake: Wake) -> None:
        """Call ``wake`` when the lock is granted to ``id``. ``remove`` must follow."""
        self._waiting.setdefault((name, id), []).append(wake)

    def remove(self, name: str, id: str, wake: Wake) -> None:
        if others := [each for each in self._waiting.pop((name, id), []) if each != wake]:
            self._waiting[name, id] = others

    def follow(self) -> None:
        """Wake the requests whose lock was granted, or fail all of them if this node no longer leads. Called after each
        turn (a pass of the node's Raft work).
        """
        locks = self._machine().locks
        seen = self._seen
        self._seen = locks.token
        if not self._waiting:
            return
        if not self._leads():
            for wakes in self._waiting.values():
                for wake in wakes:
                    wake(_deposed())
            self._waiting.clear()
            return
        grants = locks.grants_since(seen)
        if grants is None:
            keys = [key for key in self._waiting if (lock := self.get(key[0])) is not None and lock.holder.id == key[1]]
        else:
            keys = [(grant.name, grant.id) for grant in grants]
        for key in keys:
            for wake in self._waiting.get(key, []):
                wake(None)


def _deposed() -> LeadershipLost:
    return LeadershipLost(
        f"This node lost leadership. Your place in the queue is kept for {PLACE_S:g} s at least, and the lock "
        "if it became yours; retry with the same id.",
        retry_after_s=0.1,
    )
