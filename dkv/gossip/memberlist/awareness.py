"""A member's estimate of whether it is itself slow: the "local health" of Lifeguard, an extension of SWIM.

The score worsens when the member has to refute a claim that it is dead, and when a probe fails without even a *nack* (a
helper's report that it could not reach the target either). A member with a bad score waits longer before it suspects
others.
"""

from __future__ import annotations


class Awareness:
    """The local health score, from 0 (healthy) to ``multiplier_max - 1``."""

    __slots__ = ("_multiplier_max", "score")

    def __init__(self, multiplier_max: int) -> None:
        assert multiplier_max >= 1, f"multiplier_max must be at least 1, not {multiplier_max}"
        self._multiplier_max = multiplier_max
        self.score = 0

    def change(self, delta: int) -> None:
        """Add ``delta`` to the score, within its range. A positive ``delta`` means worse health."""
        self.score = min(max(0, self.score + delta), self._multiplier_max - 1)

    def scale_s(self, timeout_s: float) -> float:
        """Return the timeout, stretched according to the score."""
        return timeout_s * (self.score + 1)
