"""``NodeStatus`` is the status that a node reports about itself.

For dkv it is the reply to ``GET /status``. For another system, its adapter fills in some of the fields. Every field has
a default, because a starting node sends few of them, and a node of an older release lacks the newer ones.
"""

from typing import Any

import msgspec

from dkv.protocol.backlogs import Backlog
from dkv.slots import HOME
from dkv_harness.survey.shards import Leader, Replica

DISK_FULL = "disk_full"
LINK_DOWN = "link_down"
NO_LEADER = "no_leader"
NO_VOTE = "no_vote"
"""The codes of problems that nodes report in their status.

NO_LEADER occurs in every election, and NO_VOTE whenever a new member joins.
"""


class Trouble(msgspec.Struct, frozen=True):
    """Something that is wrong with a node."""

    code: str
    message: str
    """A description of the trouble, as a clause that names the node."""
    check: str | None = None
    """The name of the ``/readyz`` check that fails because of this problem, or None if the node stays ready."""

    @property
    def serves(self) -> bool:
        """Whether the node is ready despite this trouble."""
        return self.check is None


class Damage(msgspec.Struct, frozen=True):
    """What a node has found wrong with its files."""

    what: str | None = None
    waiting_for: str | None = None

    def __str__(self) -> str:
        what = (self.what or "its files are damaged").rstrip(".")
        return f"{what}; it waits to rejoin: {self.waiting_for}" if self.waiting_for else what


class Peer(msgspec.Struct, frozen=True):
    """The node's link to another node."""

    name: str
    link: str | None = None
    rtt_s: float | None = None
    last_contact_s: float | None = None
    """The time since this peer last replied to the node. Only a leader reports it."""


class Speed(msgspec.Struct, frozen=True):
    """How fast the node is.

    ``avoided`` means that the node is slow or recently was, so the shard balancer does not make it the leader of any
    group.
    """

    avoided: bool = False


class NodeStatus(msgspec.Struct, frozen=True):
    """A node's report on itself. In a sharded cluster the role, the term and the indexes are those of group 1."""

    role: str = ""
    """The Raft role. It is empty while the node starts, or while it waits because its files are damaged."""
    term: int = 0
    commit_index: int = 0
    applied_index: int = 0
    voters: tuple[str, ...] = ()
    """The voters' names, sorted."""
    learners: tuple[str, ...] = ()
    first_index: int = 0
    last_index: int = 0
    checkpoint_index: int = 0
    leader: Leader | None = None
    leader_contact_s: float | None = None
    vote: str | None = None
    phase: str = ""
    """The current step of the node's Raft loop.

    It is "idle" between two iterations of the loop. While it is "idle", everything that the node has acknowledged is on
    its disk.
    """
    groups: tuple[Replica, ...] = ()
    peers: dict[str, Peer] = {}
    troubles: tuple[Trouble, ...] = ()
    backlogs: tuple[Backlog, ...] = ()
    catch_up: dict[str, int] = {}
    """How often the node's replicas have used each method of catching up with a leader, by the method's name."""
    damage: Damage | None = None
    speed: Speed = Speed()
    unstable: tuple[str, ...] = ()
    pid: int = 0
    identity: str = ""
    cluster: str = ""
    version: str = ""
    versions: dict[str, str | None] = {}
    """Each member's version, by name. A member need not be a voter."""
    feature_level: int = 1
    """The cluster's feature level, which says which kinds of log entries and file formats all members can read.

    Version 0.1 does not report a level, and counts as level 1.
    """
    config: dict[str, Any] = {}
    wall_ms: float | None = None
    clock_s: float | None = None
    """How far the node's wall clock is ahead of the testbed's. ``observe.status_of`` computes it from ``wall_ms``."""

    def in_group(self, group: int) -> NodeStatus | None:
        """Return the status of the node's replica of that group, or None if it has no such replica."""
        for its in self.groups:
            if its.id == group:
                indexes = its.commit_index, its.applied_index
                return NodeStatus(its.role, its.term, *indexes, its.voters, troubles=self.troubles, groups=(its,))
        return None

    @property
    def links_down(self) -> list[str]:
        """The peers that the node cannot reach. The list is empty unless the node reports the problem LINK_DOWN.

        A brief reconnection does not cause that report.
        """
        if all(trouble.code != LINK_DOWN for trouble in self.troubles):
            return []
        return [peer.name for peer in self.peers.values() if peer.link != "up"]

    @property
    def is_silent(self) -> bool:
        """Whether the node has stopped replying to its peers because its disk is full. It still answers status
        requests.
        """
        return any(trouble.code == DISK_FULL for trouble in self.troubles)


class Digest(msgspec.Struct, frozen=True):
    """A node's answer to ``GET /hashkv``: a hash of its state. Nodes at the same index must have the same digest."""

    index: int
    digest: str
    id: int = HOME
    groups: tuple[Digest, ...] = ()
