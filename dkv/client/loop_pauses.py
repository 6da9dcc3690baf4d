"""Measures for how long the client's event loop is blocked while calls are open.

A timeout that is caused by such a pause must not be blamed on a node.
"""

import asyncio
import math
import time
from typing import Final

BEAT_S: Final = 0.05
PAUSE_S_MIN: Final = 0.1
"""A timer runs every ``BEAT_S``. If it fires ``PAUSE_S_MIN`` late, the event loop counts as having been blocked.

asyncio's debug mode uses the same threshold to report a callback as slow.
"""


class LoopPauses:
    """Measures the time for which the running event loop is blocked. Its timer runs only while a call is open."""

    def __init__(self) -> None:
        self._calls = 0
        self._past_s = 0.0
        self._due_at = math.inf

    def begin_call(self) -> None:
        self._calls += 1
        if self._due_at == math.inf:
            self._beat()

    def end_call(self) -> None:
        self._calls -= 1

    def total_s(self) -> float:
        """Return the total time for which the event loop has been blocked so far, including a block that is still going
        on.
        """
        late_s = time.monotonic() - self._due_at
        return self._past_s + late_s if late_s >= PAUSE_S_MIN else self._past_s

    def _beat(self) -> None:
        self._past_s = self.total_s()
        self._due_at = math.inf
        if self._calls:
            self._due_at = time.monotonic() + BEAT_S
            asyncio.get_running_loop().call_later(BEAT_S, self._beat)
