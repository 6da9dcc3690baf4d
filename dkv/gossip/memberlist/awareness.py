"""A member's estimate of its own slowness: the "local health" score of Lifeguard, an extension of SWIM.

A member with a bad score waits longer before it suspects other members of having failed. The score worsens in two
cases. The first is that the member has to refute a report that it is dead. The second is that one of its probes fails
without even a *nack*. A nack is sent by another member that was asked to ping the probe's target and could not reach
the target either.
"""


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
        """Return the timeout multiplied by ``score + 1``, so that a member that finds itself slow waits longer."""
        return timeout_s * (self.score + 1)
