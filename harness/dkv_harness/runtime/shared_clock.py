"""``CLOCK`` provides the timestamps that a load test's processes exchange, in seconds since 1970.

It follows the wall clock until ``pin`` is called. After that it advances with the monotonic clock, so that neither a
jump of the wall clock nor a suspend distorts a duration.

``origin_s`` is the offset of ``CLOCK`` from the monotonic clock. All processes on one machine share the monotonic
clock. So a timestamp can be converted exactly between two of them, by adding the difference of their offsets.
"""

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
    """Return the total time for which this machine has been suspended. Only differences between two readings are
    meaningful.
    """
    return boot_time() - time.monotonic()
