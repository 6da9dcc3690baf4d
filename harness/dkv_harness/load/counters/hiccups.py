"""Detects pauses of the load generator itself, and computes how much of a request's latency they caused. Pure.

A generator pauses when it gets no CPU or collects garbage. Afterwards it has to catch up with the requests that became
due meanwhile. A request that is still unanswered after that was delayed by the system under test, and its latency
counts in full.
"""

BEAT_S = 0.01
STILL_S = 0.03
"""The load generator records a heartbeat every BEAT_S. A gap of more than STILL_S counts as a pause.

A shorter pause delays too few requests to change the measured recovery time of an event.
"""
CATCH_UP_S_MAX = 1.0
"""The maximum time that the load generator is given to catch up after a pause of its own.

It normally gets as long as the pause lasted. The maximum limits how much of a real stall of the cluster can be blamed
on the generator.
"""


class Hiccups:
    """Tracks the latest pause of one load generator process, as caused by garbage collection or a lack of CPU."""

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
        """Return how much of the latency of a request that ends now was caused by a pause of the load generator."""
        self.beat(now_s)
        return min(took_s, now_s - self._from_s) if now_s <= self._caught_up_s else 0.0
