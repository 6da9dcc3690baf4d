"""Keeps the pytest fixture and its clients from hanging in a test that has frozen Python's clocks."""

import asyncio
import time
from collections.abc import Callable
from types import FunctionType

from dkv_harness.errors import UsageError
from dkv_harness.runtime.awake_clock import steady_s

TICK_S = 0.001
CALLERS = 5
"""The number of stack frames that freezegun inspects when a clock is read.

If any of them belongs to a module that freezegun was told to ignore, it returns the real time.
"""
FROZEN = (
    "{} is frozen, as under freezegun, so timeouts would be wrong and nothing was done: write "
    'freeze_time(…, ignore=["dkv"], real_asyncio=True), or use time-machine'
)


class SteadyLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock cannot be frozen."""

    def time(self) -> float:
        return steady_s()


def check_clock() -> None:
    """Raise UsageError if dkv's modules see a monotonic clock that stands still."""
    before_s = time.monotonic()
    if time.monotonic() == before_s:
        time.sleep(TICK_S)
        if time.monotonic() == before_s:
            raise UsageError(FROZEN.format("time.monotonic()"))


def check_loop_clock() -> None:
    """Raise UsageError if ``time.monotonic`` or the clock of the running event loop is frozen.

    freezegun can give dkv's modules the real time while the loop's own timers see frozen time. So the loop's clock is
    also read from outside any dkv module, and the two readings are compared.
    """
    check_clock()
    clock = asyncio.get_running_loop().time
    read_outside = FunctionType(_read.__code__, {})  # Without globals, a function belongs to no module.
    if not clock() <= read_outside(read_outside, clock, CALLERS) <= clock():
        raise UsageError(FROZEN.format("the event loop's clock"))


def _read(again: Callable[..., float], clock: Callable[[], float], depth: int) -> float:
    return again(again, clock, depth - 1) if depth else clock()
