"""The asyncio tools of sharding: supervised background tasks, a wake-up signal, and concurrent requests."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from typing import Any

from dkv.errors import DkvError, Outcome, ShuttingDown
from dkv.raft.contracts import Ticket


class Tasks:
    """Runs and supervises background tasks.

    A ``DkvError`` ends a task quietly. Any other error is a broken invariant, and ends the node by calling ``die``.
    """

    def __init__(self, die: Callable[[BaseException], object]) -> None:
        self._die = die
        self._running: dict[asyncio.Task[Any], Ticket | None] = {}
        self._is_closed = False

    def spawn[T](self, work: Coroutine[Any, Any, T], ticket: Ticket | None = None) -> asyncio.Task[T]:
        """Run ``work`` in a task. Its result or its ``DkvError`` goes to the callback ``ticket``, if there is one."""
        task = asyncio.get_running_loop().create_task(work)
        self._running[task] = ticket
        task.add_done_callback(self._ended)
        if self._is_closed:
            task.cancel()
        return task

    def _ended(self, task: asyncio.Task[Any]) -> None:
        ticket = self._running.pop(task)
        error = (
            ShuttingDown("This node is stopping.", outcome=Outcome.UNKNOWN) if task.cancelled() else task.exception()
        )
        if error is not None and not isinstance(error, DkvError):
            self._die(error)
        elif ticket is not None:
            ticket.complete(task.result()) if error is None else ticket.fail(error)

    def close(self) -> None:
        self._is_closed = True
        for task in self._running:
            task.cancel()


class Bell:
    """A signal that wakes a polling loop early. If the loop is not waiting, its next wait returns at once."""

    def __init__(self) -> None:
        self._event = asyncio.Event()
        self.ring = self._event.set

    async def wait(self, timeout_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._event.wait()
        self._event.clear()


async def outcomes[K, T](works: Mapping[K, Awaitable[T]]) -> dict[K, T | DkvError]:
    """Await all ``works`` concurrently, even if some fail, and return each one's result or ``DkvError`` by its key."""
    ends: dict[K, T | DkvError] = {}
    for key, end in zip(works, await asyncio.gather(*works.values(), return_exceptions=True), strict=True):
        if isinstance(end, BaseException) and not isinstance(end, DkvError):
            raise end
        ends[key] = end
    return ends


def values[K, T](ends: Mapping[K, T | DkvError]) -> dict[K, T]:
    """Return the results from a mapping made by ``outcomes``, or raise its first error if it has one."""
    for end in ends.values():
        if isinstance(end, DkvError):
            raise end
    return successes(ends)


def successes[K, T](ends: Mapping[K, T | DkvError]) -> dict[K, T]:
    return {key: end for key, end in ends.items() if not isinstance(end, DkvError)}
