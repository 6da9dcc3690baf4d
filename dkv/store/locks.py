"""The requests that wait at the leader for a lock. Each is woken only by its own grant.

The queue itself is replicated state (``dkv.kv.locks``). This module only notifies the waiting requests. A client that
waited at a deposed leader asks the next one, and keeps its place in the queue.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from dkv.errors import Busy, DkvError, LeadershipLost
from dkv.kv.locks import Lock
from dkv.kv.state_machine import KeyValue
from dkv.raft.contracts import Ticket
from dkv.raft.waiters import Waiter, Waiters

WAITERS_MAX: Final = 4096
"""How many requests may wait at once. Each keeps a connection open, and their deadlines cost 1 % of a core."""

PLACE_S: Final = 5.0
"""A waiter's place in the queue is kept this much longer than its request waits, which leaves time for an election and
for reaching the next leader.
"""


class _Waiter(Waiter):
    """A waiter that completes normally at its deadline, instead of failing."""

    __slots__ = ()

    def expire(self) -> None:
        self.complete(None)


class LockWaiters:
    """The requests that wait for locks at one group's store.

    ``machine`` returns the current state, and ``leads`` returns whether this node is the leader.
    """

    def __init__(self, machine: Callable[[], KeyValue], leads: Callable[[], bool], waiters: Waiters) -> None:
        self._machine, self._leads, self._waiters = machine, leads, waiters
        self._waiting: dict[tuple[str, str], list[Waiter]] = {}
        self._count = 0
        self._seen = 0
        """The fencing token of the newest grant that ``follow`` has seen."""

    def __len__(self) -> int:
        return self._count

    def get(self, name: str) -> Lock | None:
        """The lock in the local state, or None if it is free."""
        machine = self._machine()
        return machine.locks.get(name, machine.clock_ms)

    def check_room(self) -> None:
        """Raise ``Busy`` if no further request may wait."""
        if self._count >= WAITERS_MAX:
            raise Busy(
                f"{self._count} requests wait for locks at this node already. Nothing was done; ask again in a moment.",
                retry_after_s=1.0,
            )

    def left_ms(self, lock: Lock) -> int:
        """The time that the lock has left on the state's clock."""
        return lock.holder.until_ms - self._machine().clock_ms

    def check_leader(self) -> None:
        """Raise ``LeadershipLost`` unless this node still leads."""
        if not self._leads():
            raise _deposed()

    async def wait(self, name: str, id: str, until: float) -> None:
        """Wait until the lock is granted to ``id``, which does not hold it yet, or until the monotonic time ``until``.

        Raises ``LeadershipLost``, or the error given to ``send_away``.
        """
        begun: list[Waiter] = []

        def begin(ticket: Ticket) -> Waiter:
            waiter = _Waiter("wait for a lock", until, ticket)
            begun.append(waiter)
            self._waiting.setdefault((name, id), []).append(waiter)
            self._waiters.add(waiter)
            return waiter

        self._count += 1
        try:
            await self._waiters.outcome(begin)
        finally:
            self._count -= 1
            others = [waiter for waiter in self._waiting.pop((name, id), ()) if waiter is not begun[0]]
            if others:
                self._waiting[name, id] = others

    def send_away(self, why: Callable[[], DkvError]) -> None:
        """Fail all waiting requests, each with a new error from ``why``."""
        for waiters in list(self._waiting.values()):
            for waiter in waiters:
                waiter.fail(why())

    def follow(self) -> None:
        """Wake the requests whose lock was granted, or fail all of them if this node no longer leads. Called after each
        turn (a pass of the node's Raft work).
        """
        locks, seen = self._machine().locks, self._seen
        self._seen = locks.token
        if not self._waiting:
            return
        if not self._leads():
            self.send_away(_deposed)
            return
        grants = locks.grants_since(seen)
        if grants is None:
            keys = [key for key in self._waiting if (lock := self.get(key[0])) is not None and lock.holder.id == key[1]]
        else:
            keys = [(grant.name, grant.id) for grant in grants]
        for key in keys:
            for waiter in self._waiting.get(key, ()):
                waiter.complete(None)


def _deposed() -> LeadershipLost:
    return LeadershipLost(
        f"This node leads no more. Your place in the lock's queue is kept for {PLACE_S:g} s at least, and the lock "
        "if it became yours; ask again under the same id.",
        retry_after_s=0.1,
    )
