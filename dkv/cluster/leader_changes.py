"""Ends the wait for a leader's answer once another node leads.

A leader that is paused or cut off closes no connection, so a request to it would wait until its deadline.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from dkv.errors import LeadershipLost
from dkv.raft.contracts import GroupId

T = TypeVar("T")

CHECK_S: Final = 0.01
"""How often the leaders are looked up while any request waits. One timer serves all requests."""

GRACE_S: Final = 0.1
"""A request is given at least this long. A leader that has handed over answers what it has, and leaves no doubt."""


class LeaderChanges:
    """The requests that wait for leaders. ``leader_of`` names a group's leader, or returns None."""

    def __init__(self, leader_of: Callable[[GroupId], str | None]) -> None:
        self._leader_of = leader_of
        self._waiting: dict[tuple[GroupId, str], dict[asyncio.Timeout, float]] = {}
        """For each group and leader, the timeouts of its requests, with the times at which they began."""

    async def while_leading(self, group: GroupId, leader: str, answer: Awaitable[T]) -> T:
        """Await ``answer``. If ``leader`` is replaced first, cancel it and raise ``LeadershipLost``."""
        loop = asyncio.get_running_loop()
        if not self._waiting:
            loop.call_later(CHECK_S, self._check)
        waiting = self._waiting.setdefault((group, leader), {})
        timeout = asyncio.timeout(None)
        try:
            async with timeout:
                waiting[timeout] = loop.time()
                return await answer
        except TimeoutError:
            if not timeout.expired():
                raise
            text = f"{leader} was replaced as leader before it answered; the request may have taken effect."
            raise LeadershipLost(text, retry_after_s=CHECK_S) from None
        finally:
            del waiting[timeout]

    def _check(self) -> None:
        for (group, leader), waiting in list(self._waiting.items()):
            if not waiting or self._leader_of(group) not in (None, leader):
                for timeout, began in self._waiting.pop((group, leader)).items():
                    timeout.reschedule(began + GRACE_S)
        if self._waiting:
            asyncio.get_running_loop().call_later(CHECK_S, self._check)
