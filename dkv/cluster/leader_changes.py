"""Stops a request from waiting for a leader's answer once another node has become the leader.

A leader that is frozen or cut off does not close its connections, so the request would otherwise wait until its
deadline.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from dkv.errors import LeadershipLost
from dkv.raft.contracts import GroupId

CHECK_S: Final = 0.01
"""How often the leaders are looked up while any request waits. One timer serves all requests."""

GRACE_S: Final = 0.1
"""The minimum time that a request waits for a leader's answer, even if another node becomes the leader.

After a planned transfer, the old leader still answers its open requests. Giving up at once would needlessly leave their
outcome unknown.
"""


def replaced(leader: str) -> LeadershipLost:
    """Make the error of a request whose leader was replaced."""
    text = f"{leader} was replaced as leader before it answered; the request may have taken effect."
    return LeadershipLost(text, retry_after_s=CHECK_S)


class LeaderWait:
    """One request's wait for a leader's answer. It stays in the set ``waiting`` until ``end`` is called."""

    def __init__(self, waiting: set[LeaderWait], on_replaced: Callable[[], None], began_at: float) -> None:
        self._waiting = waiting
        self._on_replaced = on_replaced
        self.began_at = began_at

    def end(self) -> None:
        self._waiting.remove(self)

    def interrupt(self) -> None:
        if self in self._waiting:
            self._on_replaced()


class LeaderChanges:
    """Tracks the requests that wait for leaders' answers. ``leader_of`` returns a Raft group's leader, or None."""

    def __init__(self, leader_of: Callable[[GroupId], str | None]) -> None:
        self._leader_of = leader_of
        self._waiting: dict[tuple[GroupId, str], set[LeaderWait]] = {}
        """The waits for each group and leader."""

    def watch(self, group: GroupId, leader: str, on_replaced: Callable[[], None]) -> LeaderWait:
        """Return a wait that calls ``on_replaced`` if ``leader`` is replaced. The caller must call the wait's
        ``end``.
        """
        loop = asyncio.get_running_loop()
        if not self._waiting:
            loop.call_later(CHECK_S, self._check)
        waiting = self._waiting.setdefault((group, leader), set())
        wait = LeaderWait(waiting, on_replaced, loop.time())
        waiting.add(wait)
        return wait

    async def while_leading[T](self, group: GroupId, leader: str, answer: Awaitable[T]) -> T:
        """Await ``answer``. If ``leader`` is replaced first, cancel it and raise ``LeadershipLost``."""
        try:
            async with asyncio.timeout(None) as timeout:
                wait = self.watch(group, leader, partial(timeout.reschedule, 0.0))
                try:
                    return await answer
                finally:
                    wait.end()
        except TimeoutError:
            if not timeout.expired():
                raise
        raise replaced(leader)

    def _check(self) -> None:
        loop = asyncio.get_running_loop()
        for (group, leader), waiting in list(self._waiting.items()):
            if not waiting or self._leader_of(group) not in (None, leader):
                for wait in self._waiting.pop((group, leader)):
                    loop.call_at(wait.began_at + GRACE_S, wait.interrupt)
        if self._waiting:
            loop.call_later(CHECK_S, self._check)
