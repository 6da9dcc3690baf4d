"""The timer that starts a turn of the ``Host`` (a pass of its Raft work) when no message or request arrives."""

import asyncio
from collections.abc import Callable
from typing import Final

from dkv.runtime.clock import NEVER, Clock

STEP_S: Final = 0.001
"""The shortest delay. uvloop counts in milliseconds, so a shorter timer would fire at once, over and over, until its
due time.
"""
EARLY_S: Final = 0.05
"""The timer is not rescheduled if it is already set to fire at most this long before the new due time.

On a busy node, waking up early costs less than rescheduling the timer after every iteration of the Raft loop. An idle
follower still reschedules its timer at each heartbeat, so it is not woken between heartbeats.
"""


class TurnTimer:
    """A timer that calls ``fire(due)`` at the time ``due`` of the node's clock, or up to ``EARLY_S`` earlier.

    The caller can measure the event loop's lag by comparing the argument of ``fire`` with the current time. To keep
    that accurate, if ``set`` is called with a time in the past, ``fire`` receives the time of the ``set`` call instead.
    """

    def __init__(self, clock: Clock, fire: Callable[[float], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._clock = clock
        self._fire = fire
        self._handle: asyncio.TimerHandle | None = None
        self.due = NEVER

    def set(self, due: float) -> None:
        """Set the timer to fire at ``due``. If ``due`` is ``NEVER``, the timer keeps its current setting."""
        if self.due <= due <= self.due + EARLY_S or due == NEVER:
            return
        self.cancel()
        self.due = due
        expected_at = max(due, self._clock.now())
        self._handle = self._loop.call_later(max(self._clock.until(due), STEP_S), self._expired, expected_at)

    def cancel(self) -> None:
        if self._handle is not None:
            self._handle.cancel()
        self._handle = None
        self.due = NEVER

    def _expired(self, expected_at: float) -> None:
        self._handle = None
        self.due = NEVER
        self._fire(expected_at)
