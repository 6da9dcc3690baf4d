"""The batch delay: how long a leader holds new writes back while an entry is in flight.

``GroupStore`` checks it before it proposes. The held writes share the next entry, so a busy node makes few entries and
fsyncs, and an idle one waits for nothing (as in Nagle's algorithm).

An entry takes a flush and a round trip. A link carries many entries at once, but a disk flushes only one. So while the
flush is the longer part, a second entry would only queue at every disk, and writes wait for the first to end. While the
round trip is the longer part, entries follow each other as fast as the disk takes them.

    flush   round trip   writes are held
    8 ms     1 ms        until the entry ends, for 28 ms at most
    4 ms    10 ms        for 4 ms
    0 ms    40 ms        for 2 ms
"""

from __future__ import annotations

from typing import Final

from dkv.raft.quickest import FAR_S, Quickest
from dkv.runtime.clock import NEVER

QUEUE_S = 0.01
"""About the longest that an entry waits for saturated cores. Near a majority, writes are held for this time more than
two entries take, since each disk may have to end another flush first.
"""
FEW_VOTERS: Final = 9
VOTER_DELAY_S: Final = 0.01
"""Each voter beyond ``FEW_VOTERS`` adds this to the delay. An entry costs the leader messages for each voter, so in a
large group a second entry in flight mostly holds up the first.
"""


class BatchDelay:
    """Holds new writes back while an entry is in flight, but no longer than ``until``. Times are monotonic seconds."""

    __slots__ = ("_in_flight", "_quickest", "_voters", "until")

    def __init__(self) -> None:
        self._in_flight = 0
        self._voters = 0
        self._quickest = Quickest()
        self.until = -NEVER

    def holds(self, now: float) -> bool:
        return self._in_flight > 0 and now < self.until

    def proposed(self, now: float, voters: int, flush_s: float) -> None:
        """Note a new entry. ``flush_s`` is what this node's disk takes, which stands for the followers' too."""
        if voters != self._voters:  # Another majority may be at another distance, above all a founder's first.
            self._voters = voters
            self._quickest = Quickest()
        self._in_flight += 1
        self.until = now + self._delay_s(flush_s)
        if voters > FEW_VOTERS:
            self.until += VOTER_DELAY_S * (voters - FEW_VOTERS)

    def _delay_s(self, flush_s: float) -> float:
        entry_s = self._quickest.duration_s
        round_trip_s = entry_s - flush_s
        spacing_s = max(flush_s, FAR_S)
        if round_trip_s > spacing_s:
            return spacing_s
        return 2 * entry_s + QUEUE_S

    def applied(self, duration_s: float, now: float) -> None:
        """Note that an entry took ``duration_s`` from proposal to application. The caller also calls ``ended``."""
        self._quickest.record(duration_s, now)

    def ended(self) -> None:
        """Note that an entry is no longer in flight: it was applied, or it failed."""
        self._in_flight -= 1
