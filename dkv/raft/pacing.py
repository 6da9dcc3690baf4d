"""``Pacing`` makes a sharded node that lacks processor time propose for all its groups together, now and then. The
``Host`` has one, and each ``GroupStore`` asks it before it proposes. Pure.

Many groups make small entries, and an entry with its fsyncs costs as much as a dozen sets. While the node waits for a
processor anyway, writes lose nothing by waiting here instead, where they gather. A node with time to spare is never
paced, and neither are reads, votes, or the steps of transactions.
"""

from __future__ import annotations

from typing import Final

from dkv.runtime.clock import NEVER

WINDOW_S: Final = 0.2
"""Over which the lack is judged: several periods of a control group's quota."""

WAITING_SHARE_MIN = 0.3
"""Of the time, that the node must be ready to run and have no processor. Five busy nodes on two cores wait for a half
of it, and less once they are paced, which must not end the pacing."""

PERIOD_S, PERIOD_S_MAX = 0.01, 0.06
"""For a node that waits as long as it runs; and for one that has a seventh of a core or less."""

WRITES_MIN, WRITE_S = 8, 0.0007
"""Of the writes that were under way in a group at once, in the last window: so many at least, and no longer than this
for each of them. Few clients only come back later when they are paced, and the node would then sit idle."""


class Pacing:
    """``until``: when the next writes may be proposed. Times are the clock's seconds."""

    __slots__ = ("_due", "_ran_s", "_since", "_turn", "_waited_s", "_writes_max", "period_s", "until")

    def __init__(self) -> None:
        self.period_s = self._ran_s = self._waited_s = 0.0
        self.until = self._since = self._due = -NEVER
        self._turn, self._writes_max = -1, 0

    def is_due(self, now: float) -> bool:
        """Whether ``observe`` should be called."""
        return now >= self._due

    def observe(self, now: float, ran_s: float, waited_s: float) -> None:
        """So long the node has had a processor, and waited for one, since it started."""
        ran, waited = ran_s - self._ran_s, waited_s - self._waited_s
        is_short = waited > WAITING_SHARE_MIN * (now - self._since) and ran > 0 and self._writes_max >= WRITES_MIN
        self.period_s = min(PERIOD_S * waited / ran, WRITE_S * self._writes_max, PERIOD_S_MAX) if is_short else 0.0
        self._since, self._due, self._ran_s, self._waited_s, self._writes_max = now, now + WINDOW_S, ran_s, waited_s, 0

    def holds(self, now: float, turn: int) -> bool:
        """All groups of the turn in which one has proposed may do so too."""
        return now < self.until and turn != self._turn

    def proposed(self, now: float, turn: int, writes: int) -> None:
        """``writes``: that are under way in the group."""
        self._writes_max = max(self._writes_max, writes)
        if self.period_s and now >= self.until:
            self.until, self._turn = now + self.period_s, turn
