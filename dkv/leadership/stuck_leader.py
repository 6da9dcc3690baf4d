"""Decides when a leader that cannot commit its writes in time *resigns*, so that the others elect another one.

If a leader's link is much too slow for its load, all its messages wait behind the queued entries. It can then neither
compare itself with its peers (``slowness``) nor transfer its leadership. Its followers start no election either,
because bytes keep arriving. So the leader drops its queues, and sends nothing until the others have had time to elect.

A leader usually cannot tell whether its peers' links are better. So it waits until writes time out, and if the others
are no better, each node resigns once, and then the leader stays. In a sharded cluster the other leaders' traffic can
prove that their links are faster. A leader then resigns even if its writes are only slow (``LinkComparison``).

This module does no I/O, and safety does not depend on it: to Raft, a resignation is a short partition.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import pairwise
from typing import Final

from dkv.raft.contracts import NodeId
from dkv.raft.election import is_majority
from dkv.raft.status import OverdueWrite, PeerProgress
from dkv.runtime.clock import NEVER

OVERDUE_S: Final = 0.5
"""A write is *overdue* if it is uncommitted this long after its proposal. A link is *full* if a ping takes as long."""

STUCK_S: Final = 3.0
"""Younger writes do not make a leader stuck, so a client with a short timeout causes no election."""

RETRY_GAP_S: Final = 1.0
"""Writes without a common id that follow each other sooner come from several clients, and are no retries."""

CONFIRM_S: Final = 0.5
"""How long a leader must be stuck without a break. Writes that timed out behind an import follow it sooner."""

CONTACT_S: Final = 2.0
"""A follower that has answered within this time can vote. It exceeds ``check_quorum_s``."""

REELECTION_S: Final = 10.0
"""A resignation has not helped if the same node leads and is stuck again within this time: several elections."""

OVERLOAD_S: Final = 60.0
"""An overload of all links counts as lasting for this long after a leader was last known to be stuck."""

RECOVERED_S: Final = 5.0
"""It ends sooner for a node that has led for this long without an overdue write."""

THROUGHPUT_INTERVAL_S: Final = 2.0
"""The time over which a link's throughput is measured: four acknowledgements."""

FASTER_FACTOR: Final = 2.5
"""A link is faster if it carries this multiple. Twice is no proof, since two followers may share one uplink."""

FULL_GAP_S: Final = 1.5
"""A link still counts as full for this long. If all writes in flight commit together, none is overdue for a moment."""

FASTER_FOR_S: Final = 4.5
"""How long a peer's link must be faster without a break. By then, both measurements began after the link got full."""


def stuck_since(writes: Sequence[OverdueWrite], now: float) -> float | None:
    """Return when the oldest write was proposed if the leader is *stuck*, and otherwise None.

    ``writes`` are those of all groups that the node leads, since they share its links. These delays are accepted,
    because they end by themselves, and an election would fail the write that causes them:

    - A client still waits for the oldest entry, as an import does. The writes behind it may time out meanwhile.
    - Only one write and its retries are abandoned. It is too large for its timeout.
    - A single copy of such a write makes up more than two thirds of the abandoned bytes.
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
    """Whether the writes have one id, or else look alike and were sent one after the other, as by ``curl --retry``."""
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
    """Whether the followers that answer a leader are a majority without it."""
    answering = [node for node, follower in followers.items() if follower.answered_within(CONTACT_S)]
    return is_majority(answering, voters)


def peer_trip_s_max(round_trip_s: float) -> float:
    """Return the longest round trip of a peer whose throughput is compared with that of this node.

    Distance delays pings and writes as a full link does. But it delays the peers too, and a peer that carries more is
    then only busier. So the peer's round trip must be less than half of this node's, which counts as a full link's.
    """
    return max(round_trip_s, OVERDUE_S) / 2


class LinkComparison:
    """Measures what this node's busiest link carries, and compares that with a peer's while this node's are full."""

    def __init__(self, now: float) -> None:
        self.bytes_per_s = 0.0
        self._counted_at = now
        self._counted_bytes: Mapping[NodeId, int] = {}
        self._full_at = -NEVER
        self._slower_from = NEVER

    def count(self, delivered_bytes: Mapping[NodeId, int], now: float) -> None:
        """Call for each sample, with the bytes that each link has delivered since it came up."""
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
        """Return since when a peer has been faster, once that is proven, and otherwise None.

        Call for each sample. ``round_trip_s`` is that to a majority, by each link's slowest recent ping. It only
        begins a comparison, because a ping is quick if it happens to leave just before the next batch of entries.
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
    """Decides whether a stuck leader resigns. Times are in seconds on the node's clock.

    Invariant: a node resigns a second time only if its last resignation has helped, or the overload has ended. It has
    helped if another node took over, and did not have to resign as well.
    """

    def __init__(self) -> None:
        self._stuck_from = NEVER
        self._has_resigned = False
        self._healthy_from = NEVER
        self._overloaded_until = -NEVER
        """A leader that gets stuck on a write from before this time is part of the same overload."""

    def note_peer_resigned(self, now: float) -> None:
        self._overloaded_until = now + OVERLOAD_S

    def observe(self, now: float, *, is_healthy: bool) -> None:
        """Call for each sample. ``is_healthy`` says that this node leads, and has no overdue write."""
        self._healthy_from = min(self._healthy_from, now) if is_healthy else NEVER
        if now - self._healthy_from >= RECOVERED_S:
            self._overloaded_until = -NEVER

    def should_resign(self, since: float | None, now: float) -> bool:
        """Call for each sample. ``since`` is the result of ``stuck_since``, or else that of ``slower_since``."""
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
