"""Those who wait at the leader for locks: each is woken by the grant that is theirs, and by no other.

The queue itself is in the state (``dkv.kv.locks``); here are only the requests that want to hear of it. Whoever waited
at a leader that leads no more asks the next one, and still has the same place.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from dkv.errors import Busy, DkvError, LeadershipLost
from dkv.kv.locks import Lock
from dkv.kv.state_machine import KeyValue
from dkv.raft.contracts import Ticket
from dkv.raft.waiters import Waiter, Waiters

PATIENCE_MAX: Final = 4096
"""Who waits at once: 1 % of a core looks after their deadlines, and each keeps a connection."""

PLACE_S: Final = 5.0
"""So much longer than a request waits its place is kept: an election, and the way to the next leader."""


class _Waiter(Waiter):
    """Whose patience ends without an error."""

    __slots__ = ()

    def expire(self) -> None:
        self.complete(None)


class LockWaiters:
    """One group's. ``machine`` is the state as it is; ``leads``: whether it can be believed to be the newest."""

    def __init__(self, machine: Callable[[], KeyValue], leads: Callable[[], bool], waiters: Waiters) -> None:
        self._machine, self._leads, self._waiters = machine, leads, waiters
        self._waiting: dict[tuple[str, str], list[Waiter]] = {}
        self._count = 0
        self._seen = 0
        """The newest grant that was looked at."""

    def __len__(self) -> int:
        return self._count

    def get(self, name: str) -> Lock | None:
        """As of now."""
        machine = self._machine()
        return machine.locks.get(name, machine.clock_ms)

    def check_room(self) -> None:
        """Raises ``Busy``."""
        if self._count >= PATIENCE_MAX:
            raise Busy(
                f"{self._count} requests wait for locks at this node already. Nothing was done; ask again in a moment.",
                retry_after_s=1.0,
            )

    def is_awaited(self, name: str, id: str) -> bool:
        """Whether somebody waits here for this very grant."""
        return (name, id) in self._waiting

    async def wait(self, name: str, id: str, until: float) -> None:
        """Until the lock is given to ``id``, which does not have it; at most until then (clock seconds). Raises
        ``LeadershipLost``, and what ``send_away`` is given."""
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
        """Each with an error of its own."""
        for waiters in list(self._waiting.values()):
            for waiter in waiters:
                waiter.fail(why())

    def follow(self) -> None:
        """After each turn."""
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
