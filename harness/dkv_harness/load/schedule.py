"""The intended times of an open loop: evenly spaced, whatever becomes of the requests. Pure."""

from __future__ import annotations

RATE_PER_S_MIN, RATE_PER_S_MAX = 0.01, 1_000_000


class Schedule:
    """The first request is due at ``began_s``. What is overdue is a number and takes no memory, however much it is."""

    def __init__(self, rate_per_s: float, began_s: float) -> None:
        assert rate_per_s > 0, f"a rate of {rate_per_s}"
        self.rate_per_s, self._began_s = rate_per_s, began_s
        self._taken = 0

    def take(self, now_s: float) -> float | None:
        """The intended time of the oldest request that is due, which is the caller's to send. None if none is."""
        intended_s = self._began_s + self._taken / self.rate_per_s
        if intended_s > now_s:
            return None
        self._taken += 1
        return intended_s

    def overdue(self, now_s: float) -> int:
        """How many are due and not taken."""
        return max(0, int((now_s - self._began_s) * self.rate_per_s // 1) + 1 - self._taken)
