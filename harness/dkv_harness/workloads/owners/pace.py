"""The ``Pace`` of owners and scripts, which give way to the plan's clients on a machine that is too busy for both."""

from __future__ import annotations

import asyncio

from dkv_harness.runtime.awake_clock import steady_s

PLANNED_PER_PAUSE = 3.0
PAUSE_S = (0.025, 0.5)
"""A pause is the time of PLANNED_PER_PAUSE operations of the plan, within these bounds."""
LAGS_PER_PAUSE = 5
"""A pause is also this many times as long as the event loop wakes a task late. That tells load, and not faults."""
NEWEST_FRACTION = 0.1
"""The weight of the newest lag in the average."""


class Pace:
    """Makes the pauses of all sessions. ``rate`` is the plan's."""

    def __init__(self, rate: float) -> None:
        self._least_s = max(PLANNED_PER_PAUSE / rate, PAUSE_S[0])
        self._lag_s = 0.0

    async def sleep(self, pauses: float) -> None:
        pause_s = max(self._least_s, LAGS_PER_PAUSE * self._lag_s)
        sleep_s = pauses * min(pause_s, PAUSE_S[1])
        due_s = steady_s() + sleep_s
        await asyncio.sleep(sleep_s)
        self._lag_s += NEWEST_FRACTION * (steady_s() - due_s - self._lag_s)
