"""What time a leader writes into its entries: the state's clock, carried on by the leader's monotonic one.

Wall clocks are set, and no two machines agree on theirs; what counts for a time to live, and for how long an answered
id is remembered, is how much time has passed. So a leader goes on from where the state's clock stood when this node
last applied a batch. Invariant: time that nobody could measure does not count. While no node runs, or its machine
sleeps, the state's clock rests: a key may live longer than it was given, and never shorter.
"""

from __future__ import annotations

from typing import Final

MARK_STEP_MS: Final = 100
"""Marks are multiples of this. Requests then repeat their heads, which a node keeps parsed (``dkv.api.heads``)."""


class LogClock:
    """One node's. ``state_ms``: the state's clock; ``now``: seconds of a monotonic one."""

    __slots__ = ("_ahead_ms", "_index")

    def __init__(self) -> None:
        self._index = 0
        self._ahead_ms: int | None = None
        """How far the time of entries is ahead of the monotonic clock."""

    def follow(self, index: int, state_ms: int, now: float, *, leads: bool) -> None:
        """Once a turn. ``index``: of the last batch that was applied.

        A batch of another leader tells the time anew. One of our own does not: it was written a moment before it was
        applied, and that moment would be lost with each entry.
        """
        if index != self._index:
            self._index = index
            if not leads:
                self._ahead_ms = state_ms - int(now * 1000)

    def time_ms(self, state_ms: int, now: float) -> int:
        """For the next entry, if this node leads. Whose state has no time yet gives the wall clock's."""
        now_ms = int(now * 1000)
        # A former leader's last entries may be applied only after this one began, and tell a later time.
        if self._ahead_ms is None or self._ahead_ms < state_ms - now_ms:
            self._ahead_ms = state_ms - now_ms
        return now_ms + self._ahead_ms


class MarkClock:
    """Gives out the marks that one node's replies carry (``idempotency``).

    A mark is the time of the log, but never behind a mark that this node's groups have recorded, and always above
    their floors. So new calls pass although the clocks of groups differ, or a client has made a mark up.
    """

    __slots__ = ("_clock",)

    def __init__(self) -> None:
        self._clock = LogClock()

    def mark(self, least: int, floor: int, now: float) -> int:
        """Never less than the last one. ``least``: the log's time, or the newest recorded mark if that is greater."""
        above_floor = (floor // MARK_STEP_MS + 1) * MARK_STEP_MS
        time_ms = self._clock.time_ms(max(least, above_floor), now)
        return time_ms - time_ms % MARK_STEP_MS
