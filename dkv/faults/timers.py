"""The timers of injected link delays, which must be finer than the event loop's.

uvloop counts in whole milliseconds, so it cannot wait for the half of one that lies between two zones. A timerfd can,
and wakes the loop as a socket does. Times are those of ``time.monotonic``.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import os
import time
from collections.abc import Callable
from typing import Final, Protocol

from dkv.runtime import linux
from dkv.runtime.clock import NEVER

WAKE_S: Final = 0.0001
"""A timerfd is set this much early. It is about what an idle node needs to wake up and pass a delayed message on."""


class Handle(Protocol):
    def cancel(self) -> None: ...


class Timers:
    """The event loop's own timers, for a system without timerfd."""

    slack_s = 0.001
    """How early a timer may fire."""

    def call_later(self, delay_s: float, call: Callable[[], object]) -> Handle:
        return asyncio.get_running_loop().call_later(delay_s, call)

    async def sleep(self, delay_s: float) -> None:
        over = asyncio.Event()
        self.call_later(delay_s, over.set)
        await over.wait()

    def close(self) -> None:
        """Release what the timers hold of the system."""


class _Timer:
    def __init__(self, call: Callable[[], object]) -> None:
        self.call: Callable[[], object] | None = call

    def cancel(self) -> None:
        self.call = None


class FineTimers(Timers):
    """Timers that share one timerfd, which is opened on first use. Equal delays end in the order of their start."""

    slack_s = WAKE_S

    def __init__(self) -> None:
        self._descriptor: int | None = None
        self._heap: list[tuple[float, int, _Timer]] = []
        self._numbers = itertools.count()
        self._set_for = NEVER

    def call_later(self, delay_s: float, call: Callable[[], object]) -> Handle:
        timer = _Timer(call)
        due = time.monotonic() + delay_s - WAKE_S
        heapq.heappush(self._heap, (due, next(self._numbers), timer))
        if due < self._set_for:
            self._set(due)
        return timer

    def close(self) -> None:
        if self._descriptor is not None:
            asyncio.get_running_loop().remove_reader(self._descriptor)
            os.close(self._descriptor)
        self._descriptor = None
        self._heap.clear()
        self._set_for = NEVER

    def _set(self, due: float) -> None:
        if self._descriptor is None:
            self._descriptor = linux.create_timer()
            asyncio.get_running_loop().add_reader(self._descriptor, self._fire)
        self._set_for = due
        linux.set_timer(self._descriptor, due)

    def _fire(self) -> None:
        # If a call raises, the descriptor stays readable, so the other calls follow in the loop's next pass.
        now = time.monotonic()
        while self._heap and self._heap[0][0] <= now:
            _, _, timer = heapq.heappop(self._heap)
            if timer.call is not None:
                timer.call()
        self._set(self._heap[0][0] if self._heap else NEVER)


def finest_timers() -> Timers:
    """Return the finest timers that this system has. The owner must call ``close``."""
    return FineTimers() if linux.has_timers() else Timers()
