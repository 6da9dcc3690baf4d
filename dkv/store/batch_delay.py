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

In the first case, unless the disk is very quick, holding writes back pays only if the clients of the entry in flight
write again. So the leader waits for those too (``gathering``). If they do not come, it holds nothing back, and the
writes that arrive during one flush share the next.
"""

from __future__ import annotations

from typing import Final

from dkv.raft.flush_times import QUICK_S
from dkv.raft.quickest import FAR_S, Quickest
from dkv.runtime.clock import NEVER
from dkv.store.gathering import Gathering

QUEUE_S = 0.01
"""About the longest that an entry waits for saturated cores. Near a majority, writes are held for this time more than
two entries take, since each disk may have to end another flush first.
"""
FEW_VOTERS: Final = 9
VOTER_DELAY_S: Final = 0.01
"""Each voter beyond ``FEW_VOTERS`` adds this to the delay. An entry costs the leader messages for each voter, so in a
large group a second entry in flight mostly holds up the first.
"""
GATHERED_BYTES_MAX: Final = 192 * 1024
"""With more in progress, an entry's time depends on its bytes. One large entry is then no faster than two halves."""


class BatchDelay:
    """Decides how long new writes are held back. Times are monotonic seconds."""

    __slots__ = ("_gathering", "_in_flight", "_is_disk_bound", "_quickest", "_until", "_voters")

    def __init__(self) -> None:
        self._in_flight = 0
        self._voters = 0
        self._quickest = Quickest()
        self._gathering = Gathering()
        self._is_disk_bound = False
        self._until = -NEVER

    def held_until(self, now: float, waiting_writes: int, *, is_urgent: bool) -> float:
        """Return until when the waiting writes are held at most, or 0. An urgent one waits for no other client."""
        if self._in_flight > 0 and now < self._until:
            return self._until
        if not is_urgent and self._gathering.holds(waiting_writes, now):
            return self._gathering.until
        return 0.0

    def proposed(self, now: float, voters: int, flush_s: float, writes: int, size_bytes: int) -> None:
        """Note a new entry. ``flush_s`` is what this node's disk takes, which stands for the followers' too. ``writes``
        and ``size_bytes`` count all writes in progress.
        """
        if voters != self._voters:  # Another majority may be at another distance, above all a founder's first.
            self._voters = voters
            self._quickest = Quickest()
        self._in_flight += 1
        self._gathering.proposed(writes)
        delay_s = self._delay_s(flush_s)
        is_near = delay_s > self._quickest.duration_s
        self._is_disk_bound = is_near and flush_s > QUICK_S and size_bytes <= GATHERED_BYTES_MAX
        if voters > FEW_VOTERS:
            delay_s += VOTER_DELAY_S * (voters - FEW_VOTERS)
        elif self._is_disk_bound and self._gathering.is_backing_off:
            delay_s = 0.0
        self._until = now + delay_s

    def _delay_s(self, flush_s: float) -> float:
        entry_s = self._quickest.duration_s
        round_trip_s = entry_s - flush_s
        spacing_s = max(flush_s, FAR_S)
        if round_trip_s > spacing_s:
            return spacing_s
        return 2 * entry_s + QUEUE_S

    def applied(self, duration_s: float, now: float, writes: int) -> None:
        """Note that an entry took ``duration_s`` from proposal to application. The caller also calls ``ended``.

        The ``writes`` in progress are gathered for one entry's time at most, which is the most that it can save.
        """
        self._quickest.record(duration_s, now)
        if self._is_disk_bound:
            self._gathering.begin(writes, now + self._quickest.duration_s)

    def ended(self) -> None:
        """Note that an entry is no longer in flight: it was applied, or it failed."""
        self._in_flight -= 1
