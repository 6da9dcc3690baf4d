"""The batch delay: how long a leader holds new writes back while a log entry is in flight.

``GroupStore`` checks the delay before it proposes an entry. The held writes share the next entry, so a busy node makes
few entries and fsyncs. An idle node does not wait at all (as in Nagle's algorithm).

Committing an entry takes a disk flush and a network round trip. A link carries many entries at once, but a disk does
only one flush at a time. If the flush takes longer than the round trip, a second entry would only queue at every disk,
so writes are held until the first entry is done. If the round trip takes longer, entries are proposed as fast as the
disk can flush them. For example:

- Flush 8 ms, round trip 1 ms: writes are held until the entry is done, for 28 ms at most.
- Flush 4 ms, round trip 10 ms: writes are held for 4 ms.
- Flush 0 ms, round trip 40 ms: writes are held for 2 ms.

In the first case, unless the disk is very fast, holding writes back helps only if the clients of the entry in flight
write again at once. So the leader also waits for their next writes (see ``gathering``). If those writes do not arrive,
the leader stops holding writes back, and the writes that arrive during one flush share the next flush.
"""

from typing import Final

from dkv.raft.flush_times import QUICK_S
from dkv.raft.quickest import FAR_S, Quickest
from dkv.runtime.clock import NEVER
from dkv.store.gathering import Gathering

QUEUE_S = 0.01
"""The approximate maximum time that a log entry waits for a CPU when all cores are saturated.

On a fast network, the leader holds new writes back while an entry is in flight, for at most this time plus twice an
entry's duration. The duration is doubled because each disk may have to finish another flush first.
"""
FEW_VOTERS: Final = 9
VOTER_DELAY_S: Final = 0.01
"""Each voter beyond ``FEW_VOTERS`` adds this much to the time for which new writes are held back.

For each entry, the leader exchanges messages with every voter. So in a large group, a second entry in flight mostly
delays the first.
"""
GATHERED_BYTES_MAX: Final = 192 * 1024
"""The leader delays an entry to let more writes join it only while the pending writes total at most this size.

Above this size, an entry's duration grows with its size, so one large entry is no faster than two of half the size.
"""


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
        """Return the latest time until which the waiting writes are held back, or 0 if they may be proposed now.

        If ``is_urgent``, they may still wait for an entry in flight, but not for other clients' writes to arrive.
        """
        if self._in_flight > 0 and now < self._until:
            return self._until
        if not is_urgent and self._gathering.holds(waiting_writes, now):
            return self._gathering.until
        return 0.0

    def proposed(self, now: float, voters: int, flush_s: float, writes: int, size_bytes: int) -> None:
        """Record that an entry was proposed, and compute how long new writes are held back.

        ``flush_s`` is the duration of a flush on this node's disk, and is assumed for the followers' disks too.
        ``writes`` and ``size_bytes`` count all writes in progress.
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
        """Record that an entry took ``duration_s`` from being proposed to being applied. The caller also calls
        ``ended``.

        ``writes`` is the number of writes in progress. The leader may now delay the next entry until that many writes
        are ready for it. The delay is at most the duration of one entry, because it cannot save more time than that.
        """
        self._quickest.record(duration_s, now)
        if self._is_disk_bound:
            self._gathering.begin(writes, now + self._quickest.duration_s)

    def ended(self) -> None:
        """Note that an entry is no longer in flight: it was applied, or it failed."""
        self._in_flight -= 1
