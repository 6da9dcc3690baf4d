"""``AwakeClock`` counts only the time in which the testbed was running. All timeouts on the nodes use it.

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
"""A gap of more than this between two readings is taken for sleep. A busy machine never delays a process that long."""


class AwakeClock:
    """A monotonic clock in seconds, for any thread. Of the gap between two readings, at most GAP_S count.

    ``lost_s`` is the time that was not counted since ``beat`` began. Before that, a gap may only mean that the clock
    was not read.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock, self._last_read_s, self._behind_s = clock, clock(), 0.0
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
        """Read the clock every BEAT_S until cancelled, so that a gap can only mean that the process stood still."""
        self()
        self.lost_s = 0.0
        while True:
            await asyncio.sleep(BEAT_S)
            self()


class AwakeDeadline:
    """A deadline by an ``AwakeClock``, ``seconds`` from now. It must be polled at least every GAP_S."""

    def __init__(self, seconds: float) -> None:
        self._clock = AwakeClock()
        self._end_s = self._clock() + seconds

    @property
    def is_over(self) -> bool:
        return self._clock() >= self._end_s


def beats(timeout_s: float) -> range:
    """Split a timeout into turns of BEAT_S. If the process is frozen, it loses one turn and not the whole timeout."""
    return range(max(1, round(timeout_s / BEAT_S)))


def is_heard(stream: socket.socket, timeout_s: float) -> bool:
    """Wait until the socket is readable or closed, and return whether that happened within the timeout."""
    poll = select.poll()
    poll.register(stream, select.POLLIN)
    return any(poll.poll(BEAT_S * 1000) for _ in beats(timeout_s))
