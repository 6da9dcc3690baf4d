"""The intended times of an open loop: evenly spaced, whatever becomes of the requests. Pure."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

RATE_PER_S_MIN, RATE_PER_S_MAX = 0.01, 1_000_000


@dataclass(slots=True)
class _Stretch:
    """The requests at one rate. ``count`` is None until the rate ends."""

    rate_per_s: float
    began_s: float
    taken: int = 0
    count: int | None = None

    def due(self, now_s: float) -> int:
        if self.count is not None:
            return self.count
        return max(self.taken, int((now_s - self.began_s) * self.rate_per_s // 1) + 1)


class Schedule:
    """The first request is due at ``began_s``. A change of the rate loses no request: those that are overdue keep their
    times. They take memory only for each rate at which some are left, however many they are."""

    def __init__(self, rate_per_s: float, began_s: float) -> None:
        self._stretches: deque[_Stretch] = deque()
        self.resume(rate_per_s, began_s)

    def suspend(self, now_s: float) -> float:
        """Let no more requests become due. Returns the intended time of the last one that did."""
        last = self._stretches[-1]
        last.count = last.due(now_s)
        return last.began_s + (last.count - 1) / last.rate_per_s

    def resume(self, rate_per_s: float, began_s: float) -> None:
        """Go on at another rate after ``suspend``, with a request at ``began_s``."""
        assert rate_per_s > 0, f"a rate of {rate_per_s}"
        self._stretches.append(_Stretch(rate_per_s, began_s))

    def take(self, now_s: float) -> float | None:
        """The intended time of the oldest request that is due, which is the caller's to send. None if none is."""
        while (oldest := self._stretches[0]).taken == oldest.count:
            if len(self._stretches) == 1:
                return None
            self._stretches.popleft()
        intended_s = oldest.began_s + oldest.taken / oldest.rate_per_s
        if intended_s > now_s:
            return None
        oldest.taken += 1
        return intended_s

    def overdue(self, now_s: float) -> int:
        """The number of requests that are due and not taken."""
        return sum(stretch.due(now_s) - stretch.taken for stretch in self._stretches)
