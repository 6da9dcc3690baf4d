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


class _Wait:
    """One task's wait for an answer. Each forwarded write has one, and ``asyncio.timeout`` costs too much."""

    def __init__(self) -> None:
        task = asyncio.current_task()
        assert task is not None, "a leader's answer is awaited outside a task"
        self._task = task
        self._earlier_cancellations = task.cancelling()
        self._is_interrupted = False
        self.began_at = task.get_loop().time()

    def interrupt(self) -> None:
        self._is_interrupted = True
        self._task.cancel()

    def withdraw_interrupt(self) -> bool:
        """Take the interrupt back, if there was one. Returns whether it was the task's only cancellation."""
        if not self._is_interrupted:
            return False
        self._is_interrupted = False
        return self._task.uncancel() <= self._earlier_cancellations


class LeaderChanges:
    """The requests that wait for leaders. ``leader_of`` names a group's leader, or returns None."""

    def __init__(self, leader_of: Callable[[GroupId], str | None]) -> None:
        self._leader_of = leader_of
        self._waiting: dict[tuple[GroupId, str], set[_Wait]] = {}
        """The waits for each group and leader."""

    async def while_leading(self, group: GroupId, leader: str, answer: Awaitable[T]) -> T:
        """Await ``answer``. If ``leader`` is replaced first, cancel it and raise ``LeadershipLost``."""
        if not self._waiting:
            asyncio.get_running_loop().call_later(CHECK_S, self._check)
        waiting = self._waiting.setdefault((group, leader), set())
        wait = _Wait()
        waiting.add(wait)
        try:
            return await answer
        except asyncio.CancelledError:
            if not wait.withdraw_interrupt():
                raise
        finally:
            wait.withdraw_interrupt()
            waiting.remove(wait)
        text = f"{leader} was replaced as leader before it answered; the request may have taken effect."
        raise LeadershipLost(text, retry_after_s=CHECK_S)

    def _check(self) -> None:
        loop = asyncio.get_running_loop()
        for (group, leader), waiting in list(self._waiting.items()):
            if not waiting or self._leader_of(group) not in (None, leader):
                for wait in self._waiting.pop((group, leader)):
                    loop.call_at(wait.began_at + GRACE_S, _interrupt_if_waiting, wait, waiting)
        if self._waiting:
            loop.call_later(CHECK_S, self._check)


def _interrupt_if_waiting(wait: _Wait, waiting: set[_Wait]) -> None:
    if wait in waiting:
        wait.interrupt()
