"""Decides when a leader that cannot commit its writes in time *resigns*, so that the others elect another one.

If a leader's link is much too slow for its load, all its messages wait behind the queued entries. It can then neither
compare itself with its peers (``slowness``) nor transfer its leadership. Its followers start no election either,
because bytes keep arriving. So the leader drops its send queues, and sends nothing until the others have had time to
elect a new leader.

A leader usually cannot know whether its peers' links are better, so it waits until writes time out before it resigns.
If all links are equally bad, each node resigns at most once, and then the leadership stops moving.

In a sharded cluster, the leaders of other groups send traffic too, and their throughput can prove that their links are
faster. A leader then resigns even if its writes are only slow (``LinkComparison``).

This module does no I/O, and safety does not depend on it: to Raft, a resignation is a short partition.
"""

from collections.abc import Collection, Mapping, Sequence
from itertools import pairwise
from typing import Final

from dkv.raft.contracts import NodeId
from dkv.raft.election import is_majority
from dkv.raft.status import OverdueWrite, PeerProgress
from dkv.runtime.clock import NEVER

OVERDUE_S: Final = 0.5
"""A write counts as *overdue* if it is still uncommitted this long after it was proposed.

The same threshold applies to links: a link counts as congested (*full*) if a ping on it takes this long.
"""

STUCK_S: Final = 3.0
"""How long a write must have been waiting to commit before it can cause the leader to resign.

This minimum prevents a client with a short timeout from causing an election.
"""

RETRY_GAP_S: Final = 1.0
"""The minimum time between two similar writes for the second to count as a retry of the first.

This applies to writes with the same key and size that do not share an idempotency id. If they are closer together, they
are assumed to come from different clients.
"""

CONFIRM_S: Final = 0.5
"""How long a leader's writes must keep timing out (the leader is *stuck*) before it resigns.

This delay prevents a resignation at the end of a large import. Writes that were queued behind the import may have timed
out, but they commit within this time after it.
"""

CONTACT_S: Final = 2.0
"""A follower that has answered its leader within this time is assumed to be able to vote in an election.

The value is greater than Raft's ``check_quorum_s``.
"""

REELECTION_S: Final = 10.0
"""The period after a leader has resigned in which it checks whether resigning has helped.

It has not helped if, within this period, the same node leads again and again cannot commit its writes in time. The
period is long enough for several elections.
"""

OVERLOAD_S: Final = 60.0
"""How long all links are assumed to stay overloaded after a leader last failed to commit its writes in time.

During this time, a node that has already resigned as leader does not resign again.
"""

RECOVERED_S: Final = 5.0
"""How long a leader must commit all writes promptly before it concludes that the links are no longer overloaded.

This ends the assumed overload early. Otherwise it ends after ``OVERLOAD_S``.
"""

THROUGHPUT_INTERVAL_S: Final = 2.0
"""The period over which a link's throughput is measured. It spans four acknowledgements from the receiver."""

FASTER_FACTOR: Final = 2.5
"""A peer's link counts as faster than this node's if its throughput exceeds this node's by more than this factor.

A factor of 2 would not be enough. This node's links to two followers may share one uplink, so that each gets only half
of its bandwidth.
"""

FULL_GAP_S: Final = 1.5
"""How long a link still counts as congested after the last *overdue* write (one that is slow to commit) was seen.

Even on a congested link, no write is overdue for a moment after all writes in flight have committed together. This time
covers that moment.
"""

FASTER_FOR_S: Final = 4.5
"""How long a peer's link must stay faster than this leader's congested link before the leader resigns.

Throughput is measured over intervals. After this time, the latest intervals of both nodes are certain to have begun
after the congestion did, so that the comparison is fair.
"""


def stuck_since(writes: Sequence[OverdueWrite], now: float) -> float | None:
    """Check whether the leader is *stuck*, which means that its writes time out before they commit.

    Returns the time at which the oldest such write was proposed, or None if the leader is not stuck. ``writes`` holds
    the overdue writes of all groups that the node leads, since those groups share its links. A write is *abandoned* if
    its client no longer waits for it.

    In three cases the delay is caused by a single write. The leader then does not count as stuck, because the delay
    will end by itself, and an election would only make that write fail:

    - A client still waits for the oldest entry, as during an import. The writes behind that entry may time out
      meanwhile.
    - The only abandoned writes are one write and its retries. That write is too large for its timeout.
    - One write makes up more than two thirds of the abandoned bytes.
    """
    writes = [write for write in writes if now - write.proposed_at >= STUCK_S]
    if not writes:
        return None
    oldest_at = min(write.proposed_at for write in writes)
    if not all(write.is_abandoned for write in writes if write.proposed_at == oldest_at):
        return None
    abandoned = [write for write in writes if write.is_abandoned]
    return None if _are_retries(abandoned) or _is_mostly_one(abandoned) else oldest_at


def _are_retries(writes: Sequence[OverdueWrite]) -> bool:
    """Return whether all these writes appear to be attempts of the same write.

    That is the case if they share an idempotency id. It is also the case if they have the same key and size and are at
    least ``RETRY_GAP_S`` apart, as with ``curl --retry``.
    """
    first = writes[0]
    if all(write.id and write.id == first.id for write in writes):
        return True
    are_alike = all(write.key == first.key and write.size_bytes == first.size_bytes for write in writes)
    times = sorted(write.proposed_at for write in writes)
    return are_alike and all(later - earlier >= RETRY_GAP_S for earlier, later in pairwise(times))


def _is_mostly_one(writes: Sequence[OverdueWrite]) -> bool:
    sizes_bytes = [write.size_bytes for write in writes]
    return 3 * max(sizes_bytes) > 2 * sum(sizes_bytes)


def can_be_replaced(voters: Collection[NodeId], followers: Mapping[NodeId, PeerProgress]) -> bool:
    """Return whether the responsive followers form a majority without the leader, and so could elect a new one."""
    answering = [node for node, follower in followers.items() if follower.answered_within(CONTACT_S)]
    return is_majority(answering, voters)


def peer_trip_s_max(round_trip_s: float) -> float:
    """Return the maximum round-trip time that a peer may have for its throughput to be compared with this node's.

    This node's slow pings may be due to geographic distance instead of congestion. In that case its peers have slow
    pings too, and a peer with a higher throughput is only busier, not better connected. So a peer counts only if its
    round-trip time is less than half of this node's, ``round_trip_s``.

    ``round_trip_s`` is first raised to at least ``OVERDUE_S``, the round-trip time of a congested link.
    """
    return max(round_trip_s, OVERDUE_S) / 2


class LinkComparison:
    """Measures the throughput of this node's busiest link, and compares it with a peer's while that link is
    congested.
    """

    def __init__(self, now: float) -> None:
        self.bytes_per_s = 0.0
        self._counted_at = now
        self._counted_bytes: Mapping[NodeId, int] = {}
        self._full_at = -NEVER
        self._slower_from = NEVER

    def count(self, delivered_bytes: Mapping[NodeId, int], now: float) -> None:
        """Update the throughput measurement. Call this for each sample.

        ``delivered_bytes`` holds, by peer, the total bytes that the link has delivered since it came up.
        """
        elapsed_s = now - self._counted_at
        if elapsed_s < THROUGHPUT_INTERVAL_S:
            return
        gains_bytes = [total - self._counted_bytes.get(node, 0) for node, total in delivered_bytes.items()]
        self.bytes_per_s = max([0, *gains_bytes]) / elapsed_s
        self._counted_at = now
        self._counted_bytes = delivered_bytes

    def slower_since(
        self, writes: Sequence[OverdueWrite], round_trip_s: float, peer_bytes_per_s: float, now: float
    ) -> float | None:
        """Check whether a peer's link has been faster than this node's congested link for at least ``FASTER_FOR_S``.

        If so, return the time at which that began. Otherwise return None. Call this after each measurement.

        ``round_trip_s`` is the round-trip time to a majority of the voters, using each link's slowest recent ping. It
        must be high for the comparison to start, but may fall afterwards without ending it. Even on a congested link, a
        ping is fast if it happens to be sent just before the next batch of entries.
        """
        is_comparing = self._slower_from < NEVER
        if writes and (is_comparing or round_trip_s >= OVERDUE_S) and not _is_mostly_one(writes):
            self._full_at = now
        if now - self._full_at > FULL_GAP_S or peer_bytes_per_s <= FASTER_FACTOR * self.bytes_per_s:
            self._slower_from = NEVER
            return None
        self._slower_from = min(self._slower_from, now)
        return self._slower_from if now - self._slower_from >= FASTER_FOR_S else None


class ResignationRule:
    """Decides whether a leader that cannot commit its writes in time resigns. Times are seconds on the node's clock.

    Invariant: a node resigns a second time only if its previous resignation has helped, or the overload has ended. A
    resignation has helped if another node took over and did not have to resign as well.
    """

    def __init__(self) -> None:
        self._stuck_from = NEVER
        self._has_resigned = False
        self._healthy_from = NEVER
        self._overloaded_until = -NEVER
        """The time until which the links between the nodes are assumed to be overloaded.

        If this node has already resigned as leader once, slow writes from before this time do not make it resign again.
        """

    def note_peer_resigned(self, now: float) -> None:
        self._overloaded_until = now + OVERLOAD_S

    def observe(self, now: float, *, is_healthy: bool) -> None:
        """Track whether an overload has ended. Call this for each sample.

        ``is_healthy`` is true if this node is a leader and has no overdue write.
        """
        self._healthy_from = min(self._healthy_from, now) if is_healthy else NEVER
        if now - self._healthy_from >= RECOVERED_S:
            self._overloaded_until = -NEVER

    def should_resign(self, since: float | None, now: float) -> bool:
        """Return whether this leader should resign now. Call this for each sample.

        ``since`` is the time since which the leader has been stuck (``stuck_since``) or slower than a peer
        (``slower_since``). It is None if neither applies.
        """
        if since is None:
            self._stuck_from = NEVER
            return False
        self._stuck_from = min(self._stuck_from, now)
        if now - self._stuck_from < CONFIRM_S:
            return False
        if self._has_resigned and since < self._overloaded_until:
            self._overloaded_until = now + OVERLOAD_S
            return False
        self._has_resigned = True
        self._stuck_from = NEVER
        self._overloaded_until = max(self._overloaded_until, now + REELECTION_S)
        return True
