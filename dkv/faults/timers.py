"""Timers for injected link delays, which need a finer resolution than the event loop's timers have.

uvloop counts in whole milliseconds, so it cannot simulate the 0.5 ms of latency between two availability zones. A Linux
timerfd can, and it wakes the event loop as a socket does. All times are ``time.monotonic`` values.
"""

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
"""How many seconds before a timer's due time the timerfd is set to fire.

An idle node needs about this long to wake up and deliver a delayed message, so the message arrives on time.
"""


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
        """Release the operating system resources that the timers use."""


class _Timer:
    def __init__(self, call: Callable[[], object]) -> None:
        self.call: Callable[[], object] | None = call

    def cancel(self) -> None:
        self.call = None


class FineTimers(Timers):
    """High-resolution timers that share one timerfd, which is opened on first use.

    Timers with equal delays fire in the order in which they were started.
    """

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
    """Return the timers with the highest resolution that this system supports. The caller must ``close`` them."""
    return FineTimers() if linux.has_timers() else Timers()
