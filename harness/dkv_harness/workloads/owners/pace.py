"""``Pace`` decides how long the clients of the model-based tests pause between requests.

Those clients run alongside the chaos run's ordinary clients. If the machine is too busy for both, the model-based tests
slow down.
"""

import asyncio

from dkv_harness.runtime.awake_clock import steady_s

PLANNED_PER_PAUSE = 3.0
PAUSE_S = (0.025, 0.5)
"""The minimum and maximum length of a pause between two requests of a model-based test.

Within these bounds, a pause is at least as long as the chaos run's ordinary clients take for PLANNED_PER_PAUSE
operations.
"""
LAGS_PER_PAUSE = 5
"""A pause between requests lasts at least this many times the mean lag of the testbed's event loop.

That lag shows how busy the machine is, and is not affected by the injected faults.
"""
NEWEST_FRACTION = 0.1
"""The weight of the newest measurement in the moving average of the event loop's delay."""


class Pace:
    """Performs the pauses between requests for all owners and scripts. ``rate`` is the plan's operations per second."""

    def __init__(self, rate: float) -> None:
        self._least_s = max(PLANNED_PER_PAUSE / rate, PAUSE_S[0])
        self._lag_s = 0.0

    async def sleep(self, pauses: float) -> None:
        pause_s = max(self._least_s, LAGS_PER_PAUSE * self._lag_s)
        sleep_s = pauses * min(pause_s, PAUSE_S[1])
        due_s = steady_s() + sleep_s
        await asyncio.sleep(sleep_s)
        self._lag_s += NEWEST_FRACTION * (steady_s() - due_s - self._lag_s)
