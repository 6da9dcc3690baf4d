"""The send times of an open loop: evenly spaced, whether or not earlier requests were answered. Pure."""

from collections import deque
from dataclasses import dataclass

RATE_PER_S_MIN = 0.01
RATE_PER_S_MAX = 1_000_000


@dataclass(slots=True)
class _Stretch:
    """The requests of one period with a constant rate. ``count`` is their total, or None until the period ends."""

    rate_per_s: float
    began_s: float
    taken: int = 0
    count: int | None = None

    def due(self, now_s: float) -> int:
        if self.count is not None:
            return self.count
        return max(self.taken, int((now_s - self.began_s) * self.rate_per_s // 1) + 1)


class Schedule:
    """Hands out the scheduled times of requests, the first of which is ``began_s``.

    A change of rate loses no request: overdue ones keep their times. Memory use grows only with the number of past
    rates that still have overdue requests, not with the number of those requests.
    """

    def __init__(self, rate_per_s: float, began_s: float) -> None:
        self._stretches: deque[_Stretch] = deque()
        self.resume(rate_per_s, began_s)

    def suspend(self, now_s: float) -> float:
        """Stop new requests from becoming due. Return the scheduled time of the last one that did."""
        last = self._stretches[-1]
        last.count = last.due(now_s)
        return last.began_s + (last.count - 1) / last.rate_per_s

    def resume(self, rate_per_s: float, began_s: float) -> None:
        """Continue at a new rate after ``suspend``, with the next request at ``began_s``."""
        assert rate_per_s > 0, f"the rate must be more than 0, not {rate_per_s}"
        self._stretches.append(_Stretch(rate_per_s, began_s))

    def take(self, now_s: float) -> float | None:
        """Remove the oldest due request, which the caller must send, and return its scheduled time; None if none."""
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
        """Return the number of requests that are due and not yet taken."""
        return sum(stretch.due(now_s) - stretch.taken for stretch in self._stretches)
