"""The status of a replica, as plain values."""

from enum import StrEnum
from typing import Final, NamedTuple

import msgspec

from dkv.raft.contracts import GroupId, NodeId

CAUGHT_UP_CONTACT_S: Final = 1.0
CAUGHT_UP_LAG_ENTRIES: Final = 256
CAUGHT_UP_LAG_S: Final = 0.5
"""The limits within which a voter counts as caught up with the leader.

The voter must have replied within ``CAUGHT_UP_CONTACT_S``, and be at most ``CAUGHT_UP_LAG_ENTRIES`` behind the commit
index. Its link must be able to carry the missing entries within ``CAUGHT_UP_LAG_S``. Such a voter receives these
entries before a transfer of leadership times out.
"""


class Role(StrEnum):
    """A replica's role in its group."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"
    LEARNER = "learner"
    REMOVED = "removed"


class PeerProgress(msgspec.Struct, frozen=True):
    """The leader's view of a peer's replication progress.

    ``last_contact_s`` is the time since the peer's last reply, or since the election if ``has_answered`` is false.
    ``lag_bytes`` is the size of the committed entries in the leader's log that the peer lacks. ``lag_s`` is the time
    needed to send these entries over the peer's link.
    """

    match_index: int
    last_contact_s: float
    has_answered: bool = True
    lag_bytes: int = 0
    lag_s: float = 0.0

    def is_near(self, least_index: int) -> bool:
        """Whether the peer has the log up to ``least_index``, and can get the other committed entries quickly."""
        return self.match_index >= least_index and self.lag_s <= CAUGHT_UP_LAG_S

    def answered_within(self, duration_s: float) -> bool:
        return self.has_answered and self.last_contact_s < duration_s


class PeerBacklog(msgspec.Struct, frozen=True):
    """The data that a peer still needs in order to catch up with the leader.

    This is the rest of the snapshot that is being sent to the peer, if there is one, plus the log entries that follow.
    """

    node: NodeId
    remaining_bytes: int
    has_snapshot: bool


class OverdueWrite(NamedTuple):
    """A write that was proposed and is still unfinished. ``is_abandoned`` is true once it has timed out.

    ``id`` is the write's idempotency id, which all its retries share, or "" if it has none. ``key`` is the first key
    that it writes.
    """

    proposed_at: float
    size_bytes: int
    is_abandoned: bool
    id: str
    key: str


class CatchUpCounts(msgspec.Struct, frozen=True):
    """Counts of the events that occur when a replica catches up, since this replica was opened.

    These events are rare in a healthy cluster.
    """

    short_appends: int
    """The number of accepted appends whose last entry was below the leader's commit index."""
    full_windows: int
    """How often sending to a follower had to wait because the follower's flow-control window was full."""
    retried_snapshots: int
    """Snapshots that stopped arriving partway, and were asked for again."""


class ReplicaStatus(msgspec.Struct, frozen=True):
    """A replica's state at one moment, for status pages, metrics and membership decisions.

    ``leader`` is None once this replica no longer receives messages from a leader. ``can_serve_reads`` is true if this
    replica is the leader and has committed the first entry of its term. ``leader_contact_s`` is the time since the last
    message from a leader. It is 0 at the leader itself, and ``inf`` before the first such message.
    """

    group: GroupId
    me: NodeId
    role: Role
    term: int
    leader: NodeId | None
    vote: NodeId | None
    first_index: int
    last_index: int
    commit_index: int
    applied_index: int
    log_bytes: int
    checkpoint_index: int
    voters: tuple[NodeId, ...]
    learners: tuple[NodeId, ...]
    peers: dict[NodeId, PeerProgress]
    can_serve_reads: bool
    leader_contact_s: float
    applied_count: int = 0
    """How many commands this process has applied, whichever node proposed them."""
    is_receiving: bool = False
    """Whether this replica is receiving a snapshot, because its log ends before the leader's log begins."""
    snapshot_progress_bytes: tuple[int, int] = (0, 0)
    """The bytes received so far and the total size of the incoming snapshot, or (0, 0) if these are unknown."""
    catch_up: CatchUpCounts = CatchUpCounts(0, 0, 0)
    stragglers: tuple[NodeId, ...] = ()
    """The peers that reply but have lagged behind the log for a long time. Only a leader fills this in."""

    @property
    def caught_up(self) -> tuple[NodeId, ...]:
        """The other voters that are up to date, and so could become the leader at once. Only a leader knows them."""
        least = max(1, self.commit_index - CAUGHT_UP_LAG_ENTRIES)
        near = [
            node
            for node, peer in self.peers.items()
            if peer.answered_within(CAUGHT_UP_CONTACT_S) and peer.is_near(least)
        ]
        return tuple(node for node in self.voters if node in near)
