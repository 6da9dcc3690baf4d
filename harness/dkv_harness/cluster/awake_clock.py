"""``AwakeClock`` counts only the time in which the testbed was running; every bound on the nodes is measured by it.

When the machine sleeps or a container is frozen, the nodes stand still with the testbed. Counting that time against
them would give false alarms.
"""

from __future__ import annotations

import asyncio
import select
import socket
import threading
import time
from collections.abc import Callable

BEAT_S = 0.1
GAP_S = 1.0
"""Longer than a busy machine keeps a process waiting."""


class AwakeClock:
    """Seconds, monotonic, since some moment; of a gap between two looks at it no more than GAP_S count.

    For any thread. ``lost_s``: what did not count, since the beats began (before that, nobody may have looked).
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock, self._last_read_s, self._behind_s = clock, clock(), 0.0
        self._lock = threading.Lock()  # who read the time before a gap must not tell it after one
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
        """Look at it, until this is cancelled: else a silence may be nobody's."""
        self()
        self.lost_s = 0.0
        while True:
            await asyncio.sleep(BEAT_S)
            self()


class AwakeDeadline:
    """A deadline by an ``AwakeClock``, so many seconds from now. For a loop that looks at it again and again."""

    def __init__(self, seconds: float) -> None:
        self._clock = AwakeClock()
        self._end_s = self._clock() + seconds

    @property
    def is_over(self) -> bool:
        return self._clock() >= self._end_s


def beats(timeout_s: float) -> range:
    """For a loop that waits for BEAT_S at a time: who stood still has lost one beat, and not all patience."""
    return range(max(1, round(timeout_s / BEAT_S)))


def is_heard(stream: socket.socket, timeout_s: float) -> bool:
    """Whether there comes something to read (an end, too) before patience is over."""
    poll = select.poll()
    poll.register(stream, select.POLLIN)
    return any(poll.poll(BEAT_S * 1000) for _ in beats(timeout_s))
