"""The one timer by which the ``Host`` gets a turn when nothing arrives."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from dkv.runtime.clock import NEVER, Clock

STEP_S: Final = 0.001
"""The shortest delay. uvloop counts in milliseconds, so a shorter timer would fire at once, over and over, until its
due time.
"""
EARLY_S: Final = 0.05
"""A timer that would fire too early by less than this is kept, which costs a busy node less than setting it after every
turn. An idle follower sets its timer anew at each heartbeat, and so is not woken in between.
"""


class TurnTimer:
    """Calls ``fire(due)`` at the time ``due`` of the node's clock, which may be up to ``EARLY_S`` too early.

    A ``due`` in the past is reported as the time at which it was set, so that the caller can tell the loop's lag.
    """

    def __init__(self, clock: Clock, fire: Callable[[float], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._clock = clock
        self._fire = fire
        self._handle: asyncio.TimerHandle | None = None
        self.due = NEVER

    def set(self, due: float) -> None:
        """Replace the time at which the timer fires. ``NEVER`` changes nothing."""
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
