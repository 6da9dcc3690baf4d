"""``AwakeClock`` counts only the time in which the testbed was running. All timeouts for waiting on nodes use it.

When the machine sleeps or a container is frozen, the nodes are suspended together with the testbed. Counting that time
towards their timeouts would give false alarms.
"""

import select
import socket
import threading
import time
from collections.abc import Callable

BEAT_S = 0.1
GAP_S = 1.0
"""A longer gap between two clock readings means that the process was suspended.

CPU load alone never delays a process for that long.
"""


def steady_s() -> float:
    """Read the monotonic clock, also where a user's test has replaced ``time.monotonic``, as freezegun does."""
    return time.clock_gettime(time.CLOCK_MONOTONIC)


class AwakeClock:
    """A thread-safe monotonic clock in seconds, which advances by at most GAP_S between two readings.

    ``lost_s`` is the total time that this rule has skipped, which is the time for which the process was suspended. It
    is valid only while ``beat`` is running. Without ``beat``, a long gap may just mean that nobody read the clock.
    """

    def __init__(self, clock: Callable[[], float] = steady_s) -> None:
        self._clock = clock
        self._last_read_s = clock()
        self._behind_s = 0.0
        self._lock = threading.Lock()  # A time that was read before a gap must not be recorded after it.
        self.lost_s = 0.0

    def __call__(self) -> float:
        with self._lock:
            now = self._clock()
            gap_s = max(0.0, now - self._last_read_s - GAP_S)
            self._behind_s += gap_s
            self.lost_s += gap_s
            self._last_read_s = now
            return now - self._behind_s

    async def beat(self) -> None:
        """Read the clock every BEAT_S until cancelled, so that a gap can only mean that the process was suspended."""
        import asyncio  # Commands that only wait for a deadline start without it.

        self()
        self.lost_s = 0.0
        while True:
            await asyncio.sleep(BEAT_S)
            self()


class AwakeDeadline:
    """A deadline that expires after ``seconds`` on an ``AwakeClock``, so time in which the process is suspended does
    not count.

    It must be polled at least every GAP_S, because a longer gap is taken for a suspension.
    """

    def __init__(self, seconds: float) -> None:
        self._clock = AwakeClock()
        self._end_s = self._clock() + seconds

    @property
    def is_over(self) -> bool:
        return self._clock() >= self._end_s


def beats(timeout_s: float) -> range:
    """Return a range with one step for each BEAT_S of ``timeout_s``, for a loop that waits BEAT_S in each step.

    If the process is suspended, such a loop uses up only one step and not the whole timeout.
    """
    return range(max(1, round(timeout_s / BEAT_S)))


def is_heard(stream: socket.socket, timeout_s: float) -> bool:
    """Wait until the socket is readable or closed, and return whether that happened within the timeout."""
    poll = select.poll()
    poll.register(stream, select.POLLIN)
    return any(poll.poll(BEAT_S * 1000) for _ in beats(timeout_s))
