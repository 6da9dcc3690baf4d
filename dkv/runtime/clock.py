"""``Clock`` is the source of time for code that does input and output. Pure code takes ``now`` as an argument
instead."""

import time
from typing import Final, Protocol

NEVER: Final = float("inf")


class Clock(Protocol):
    """Seconds that never go backwards, from an origin of its own."""

    def now(self) -> float:
        """Seconds since this clock's origin."""
        ...

    def until(self, due: float) -> float:
        """For the loop's timers: how many real seconds from now this clock will show ``due``; never negative."""
        ...


class MonotonicClock:
    """The machine's monotonic clock, the one that asyncio's loops use as well."""

    now = staticmethod(time.monotonic)
    """Seconds since boot. Not wrapped: each log entry asks for the time some forty times."""

    def until(self, due: float) -> float:
        return max(0.0, due - time.monotonic())
