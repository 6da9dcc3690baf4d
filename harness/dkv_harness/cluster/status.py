"""``NodeStatus`` is a dkv node's answer to ``GET /status``, and ``status_of`` is the testbed's one decoder of it.

The verbs (``observe``), the live views and ``DkvSystem`` all read a node through it. Every field has a default: a node
that is starting sends few of them, and a node of an older release lacks the newer ones.
"""

from __future__ import annotations

import time
from typing import Any

import msgspec

from dkv.slots import HOME
from dkv_harness.cluster.exchange import Reply, body_of
from dkv_harness.cluster.shards import Leader, Replica

DISK_FULL, NO_LEADER, NO_VOTE = "disk_full", "no_leader", "no_vote"
"""Codes of the troubles that nodes report. Every election causes the second, and every new member the third."""


class Trouble(msgspec.Struct, frozen=True):
    """Something that is wrong with a node."""

    code: str
    message: str
    """A clause that names the node."""
    check: str | None = None
    """The check of ``/readyz`` that fails because of it."""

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
        return f"{what}; it waits to join anew: {self.waiting_for}" if self.waiting_for else what


class Peer(msgspec.Struct, frozen=True):
    """The node's link to another node."""

    name: str
    link: str | None = None
    rtt_s: float | None = None


class Speed(msgspec.Struct, frozen=True):
    """``avoided``: whether the balancer gives the node no leadership, because it is slow or was a moment ago."""

    avoided: bool = False


class NodeStatus(msgspec.Struct, frozen=True):
    """What a node says of itself. In a sharded cluster the role, the term and the indexes are those of group 1."""

    role: str = ""
    """Empty while the node starts, or waits with ``damage``."""
    term: int = 0
    commit_index: int = 0
    applied_index: int = 0
    voters: tuple[str, ...] = ()
    """Their names, sorted."""
    learners: tuple[str, ...] = ()
    first_index: int = 0
    last_index: int = 0
    checkpoint_index: int = 0
    leader: Leader | None = None
    leader_contact_s: float | None = None
    vote: str | None = None
    phase: str = ""
    """It is "idle" between two turns, when all that the node has promised is on its disk."""
    groups: tuple[Replica, ...] = ()
    peers: dict[str, Peer] = {}
    troubles: tuple[Trouble, ...] = ()
    damage: Damage | None = None
    speed: Speed = Speed()
    pid: int = 0
    identity: str = ""
    cluster: str = ""
    version: str = ""
    feature_level: int = 1
    """Version 0.1 does not report its level, which is 1."""
    config: dict[str, Any] = {}
    wall_ms: float | None = None
    clock_s: float | None = None
    """How far the node's clock is ahead of ours. ``status_of`` computes it from ``wall_ms``."""

    def in_group(self, group: int) -> NodeStatus | None:
        """The status of the node's replica of that group, if it has one."""
        for its in self.groups:
            if its.id == group:
                indexes = its.commit_index, its.applied_index
                return NodeStatus(its.role, its.term, *indexes, its.voters, troubles=self.troubles, groups=(its,))
        return None

    @property
    def is_silent(self) -> bool:
        """Whether the node answers us but not its peers, because with a full disk it can persist nothing."""
        return any(trouble.code == DISK_FULL for trouble in self.troubles)


class Digest(msgspec.Struct, frozen=True):
    """A node's answer to ``GET /hashkv``: equal index must mean equal digest."""

    index: int
    digest: str
    id: int = HOME
    groups: tuple[Digest, ...] = ()


def status_of(reply: Reply | None, **expected: Any) -> NodeStatus | None:
    """Decode a reply that has just come. Return None if it is no status, or if a field differs from ``expected``."""
    if not (body := body_of(reply, **expected)):
        return None
    try:
        status = msgspec.convert(body, NodeStatus)
    except msgspec.ValidationError:
        return None
    clock_s = None if status.wall_ms is None else status.wall_ms / 1000 - time.time()
    return msgspec.structs.replace(status, voters=tuple(sorted(status.voters)), clock_s=clock_s)


def digest_of(reply: Reply | None) -> Digest | None:
    """Decode a reply of ``/hashkv``, or return None if it is no digest."""
    try:
        return msgspec.convert(body_of(reply), Digest)
    except msgspec.ValidationError:
        return None
