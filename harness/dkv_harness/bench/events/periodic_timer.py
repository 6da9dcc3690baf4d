"""``PeriodicTimer`` is a timer for asyncio that is finer than a millisecond."""

import asyncio
import os
from collections.abc import Callable

from dkv_harness.bench.openloop import TICK_S_MIN
from dkv_harness.runtime import linux


class PeriodicTimer:
    """Calls ``tick`` on the running loop every ``period_ns``, or TICK_S_MIN if that is longer, until ``close``.

    It uses timerfd(2), which is accurate to tens of microseconds. uvloop's own timers have a resolution of 1 ms.
    """

    def __init__(self, period_ns: float, tick: Callable[[], None]) -> None:
        self._descriptor = linux.open_timer(int(max(period_ns, TICK_S_MIN * 1e9)))
        self._tick = tick
        asyncio.get_running_loop().add_reader(self._descriptor, self._expired)

    def _expired(self) -> None:
        try:
            os.read(self._descriptor, 8)
        except BlockingIOError:
            return
        self._tick()

    def close(self) -> None:
        """Stop the ticks."""
        asyncio.get_running_loop().remove_reader(self._descriptor)
        os.close(self._descriptor)
