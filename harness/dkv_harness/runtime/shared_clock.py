"""``CLOCK`` gives the times that a load test's processes exchange, in seconds since 1970.

It is the wall clock until ``pin`` is called. From then on it advances with the monotonic clock, so that neither a jump
of the wall clock nor a suspend changes a duration. The processes of one machine share the monotonic clock. So times
convert exactly between those processes, by the difference of their ``origin_s``.
"""

from __future__ import annotations

import time

from dkv.runtime.linux import boot_time


class SharedClock:
    def __init__(self) -> None:
        self._pinned_origin_s: float | None = None

    def now_s(self) -> float:
        return time.time() if self._pinned_origin_s is None else self._pinned_origin_s + time.monotonic()

    @property
    def is_pinned(self) -> bool:
        return self._pinned_origin_s is not None

    @property
    def origin_s(self) -> float:
        """This clock's time at the zero of the monotonic clock."""
        return wall_origin_s() if self._pinned_origin_s is None else self._pinned_origin_s

    @property
    def wall_lead_s(self) -> float:
        """How far the wall clock has moved ahead of this clock since ``pin`` was called."""
        return wall_origin_s() - self.origin_s if self.is_pinned else 0.0

    def pin(self, origin_s: float | None = None) -> None:
        """Make this clock advance with the monotonic clock from now on.

        ``origin_s`` is this clock's time at the monotonic clock's zero. By default it is chosen to match the current
        wall clock.
        """
        self._pinned_origin_s = wall_origin_s() if origin_s is None else origin_s


CLOCK = SharedClock()


def wall_origin_s() -> float:
    return time.time() - time.monotonic()


def asleep_s() -> float:
    """Return a counter of the time for which this machine was suspended."""
    return boot_time() - time.monotonic()
