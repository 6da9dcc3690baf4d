"""``Clock``, the source of time for code that does I/O. Pure code takes ``now`` as an argument instead."""

import time
from typing import Final, Protocol

NEVER: Final = 1e999
"""Infinity, as a literal, which compiled code need not look up."""


class Clock(Protocol):
    """A monotonic clock in seconds, with an arbitrary origin."""

    def now(self) -> float:
        """Seconds since this clock's origin."""
        ...

    def until(self, due: float) -> float:
        """Return the real seconds until this clock shows ``due``, for the event loop's timers. Never negative."""
        ...


class MonotonicClock:
    """The machine's monotonic clock, the one that asyncio's loops use as well."""

    now = staticmethod(time.monotonic)
    """Return the seconds since boot.

    This is ``time.monotonic`` itself. A wrapper method would be too slow, because the time is read about 40 times per
    log entry.
    """

    def until(self, due: float) -> float:
        return max(0.0, due - time.monotonic())


def thread_ran_s() -> float:
    """Return the CPU time that the calling thread has used so far."""
    return time.thread_time()


def true_wall_us() -> int:
    """The wall time in microseconds since 1970."""
    return time.time_ns() // 1000
