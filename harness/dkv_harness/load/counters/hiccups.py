"""Notices when the load generator itself stands still, and tells how much of a request's latency is due to that. Pure.

A generator stands still when it gets no processor or collects garbage. Afterwards it has to catch up with the requests
that became due meanwhile. A request that is still unanswered after that was delayed by the system, and counts in full.
"""

from __future__ import annotations

BEAT_S = 0.01
STILL_S = 0.03
"""The generator shows every BEAT_S that it runs, and a gap of over STILL_S is a hiccup. A shorter one delays too few
requests to move an event's recovery.
"""
CATCH_UP_S_MAX = 1.0
"""Catching up may take as long as the hiccup did, but not longer than this, which bounds the stall that it can hide."""


class Hiccups:
    """The latest hiccup of one process."""

    def __init__(self, now_s: float) -> None:
        self._beat_s = now_s
        self._from_s = self._caught_up_s = 0.0

    def beat(self, now_s: float) -> None:
        """Note that the process runs."""
        if (still_s := now_s - self._beat_s) > STILL_S:
            if self._beat_s > self._caught_up_s:
                self._from_s = self._beat_s
            self._caught_up_s = max(self._caught_up_s, now_s + min(still_s, CATCH_UP_S_MAX))
        self._beat_s = now_s

    def held_s(self, now_s: float, took_s: float) -> float:
        """Return the generator's part in the latency of a request that ends now."""
        self.beat(now_s)
        return min(took_s, now_s - self._from_s) if now_s <= self._caught_up_s else 0.0
