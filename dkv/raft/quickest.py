"""Tracks the minimum of recent round-trip times, to distinguish network distance from queueing.

A queue makes only some round trips longer, whereas distance makes all of them longer. This module affects only speed,
not correctness.
"""

from typing import Final

from dkv.runtime.clock import NEVER

WINDOW_S: Final = 5.0
"""The length of the time windows in which the minimum round-trip time is measured.

The minimum covers the current and the previous window, so a sample is remembered for 5 to 10 s. Even under full load,
some of the thousands of round trips in that time are not delayed by any queue.
"""

FAR_S: Final = 0.002
"""Peers count as *far* if even the fastest round trip to them takes longer than this.

For linearizable reads, a leader confirms its leadership in rounds of messages. With far peers, it starts a new round
before the previous one has ended. With near peers it does not, because the extra CPU time would outweigh the shorter
wait.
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
