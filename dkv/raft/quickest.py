"""The quickest of recent durations, which tells a distance from a queue.

A queue makes some round trips longer, but distance makes all of them longer. Only speed depends on this file.
"""

from __future__ import annotations

from typing import Final

from dkv.runtime.clock import NEVER

WINDOW_S: Final = 5.0
"""A duration counts for one to two such windows. Under full load thousands pass meanwhile, and some meet no queue."""

FAR_S: Final = 0.002
"""Peers are *far* if even the quickest round trip takes longer than this. Nearer than that, a second round in flight
costs more processor time than it saves waiting.
"""


class Quickest:
    """``duration_s`` is the least duration of this window and the last, or 0 before any is known."""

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
