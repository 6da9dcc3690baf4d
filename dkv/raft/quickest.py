"""Tracks the minimum of recent round-trip times, to distinguish network distance from queueing.

A queue makes only some round trips longer, whereas distance makes all of them longer. This module affects only speed,
not correctness.
"""

from __future__ import annotations

from typing import Final

from dkv.runtime.clock import NEVER

WINDOW_S: Final = 5.0
"""The length of the windows over which the minimum round-trip time is taken. A sample counts for one to two windows.

Under full load there are thousands of round trips in that time, and some of them are not delayed by any queue.
"""

FAR_S: Final = 0.002
"""Peers count as *far* if even the fastest round trip to them takes longer than this.

Rounds of read confirmations overlap only if the peers are far. For nearer peers, a second round in flight costs more
CPU time than it saves in waiting.
"""


class Quickest:
    """Tracks the minimum of recently recorded durations.

    ``duration_s`` is the minimum over the current and the previous window of ``WINDOW_S``, or 0 if nothing has been
    recorded.
    """

    def __init__(self) -> None:
        self.duration_s = 0.0
        self._of_window_s = NEVER
        self._window_ends = -NEVER

    def record(self, duration_s: float, now: float) -> None:
        if now >= self._window_ends:
            is_adjacent = now < self._window_ends + WINDOW_S
            self.duration_s = self._of_window_s if is_adjacent else NEVER
            self._of_window_s = NEVER
            self._window_ends = now + WINDOW_S
        self._of_window_s = min(self._of_window_s, duration_s)
        self.duration_s = min(self.duration_s, duration_s)
