"""Decides whether a damaged node may discard its data and rejoin, from the leader's view of the cluster. No I/O.

``dkv.node.mending`` is the caller. A node has one identity for all Raft groups, so rejoining under a new identity
removes it from every group in which it votes. That is safe only if each of those groups has a leader and a majority
without this node. Otherwise its data may be the last copy of some writes.
"""

from collections.abc import Collection, Sequence
from enum import StrEnum
from typing import Final, NamedTuple

import msgspec

from dkv.cluster.identity import replaces
from dkv.cluster.precedence import Listed, Nodes
from dkv.slots import HOME

_MEANWHILE: Final = "This node serves nothing and deletes nothing meanwhile."
_RESTORE: Final = (
    "dkv restore DIR --data-dir NEW_DIR saves what a damaged directory still holds, and dkv restore BACKUP --data-dir "
    "NEW_DIR goes back to a backup"
)
_RECOVER: Final = (
    "If a majority is damaged or permanently lost, writes that only it had may be gone: stop all nodes, and run "
    f"dkv recover --data-dir DIR on the data of the healthy ones. If none is healthy, {_RESTORE}"
)


class Former(NamedTuple):
    """The damaged node's identity before the damage. ``identity`` and ``cluster`` are empty if they were
    destroyed too.
    """

    name: str
    identity: str = ""
    cluster: str = ""
    damaged_group: int | None = None
    """If the damage is confined to one Raft group's log entries or checkpoint, that group (``Damaged.group``).

    It is None if a term or a vote may have been lost too.
    """


class Others(NamedTuple):
    """The names of the other members, grouped by how they answered when the damaged node asked for the
    cluster's state.
    """

    serving: Collection[str] = ()
    refusing: Collection[str] = ()
    """The members whose process answers, but is damaged, is still starting, or does not accept this node's token."""
    silent: Collection[str] = ()


class Group(msgspec.Struct, frozen=True):
    """A group in ``GET /v1/shards?figures``, with its nodes by name. ``keys`` is None unless its leader answered."""

    id: int
    replicas: list[str]
    adding: list[str] = []
    removing: list[str] = []
    keys: int | None = None

    @property
    def hosts(self) -> tuple[str, ...]:
        return (*self.replicas, *self.removing)


class Step(StrEnum):
    """What a node does next after it has found damage in its data.

    - ``JOIN``: move the damaged data aside, and rejoin the cluster under a new identity.
    - ``WAIT``: ask the cluster again later.
    - ``STOP``: stay out, because the cluster has removed this node. An undamaged node would not rejoin by itself
      either.
    - ``GO_ON``: continue under the same identity, because the damage is only in a replica that has since moved to other
      nodes.
    """

    JOIN = "join"
    WAIT = "wait"
    STOP = "stop"
    GO_ON = "go on"


class Readmission(NamedTuple):
    """The decision about a damaged node.

    ``reason`` explains ``WAIT`` and ``STOP`` to the operator. ``identity`` comes with ``JOIN``, and is the node's
    former identity as the cluster lists it.
    """

    step: Step
    reason: str = ""
    identity: str = ""


def unanswered(others: Others) -> Readmission:
    """Return the decision that a damaged node must wait, because no other member has told it the cluster's state."""
    if not any(others):
        text = "it knows of no other member, so its directory may hold the only copy of the data"
        return Readmission(Step.WAIT, f"{text}. {_MEANWHILE} Stop it; {_RESTORE}")
    return _wait(f"no other member {'serves' if others.refusing else 'answers'}", others)


def _wait(why: str, others: Others) -> Readmission:
    """Return the decision to wait. Its reason is the clause ``why``, plus advice on which nodes to start."""
    advice = "All other members are running."
    if others.silent:
        advice = f"No answer comes from {_names(others.silent)}: start the nodes that are down."
    if others.refusing:
        advice += f" Running, but damaged or not ready: {_names(others.refusing)}; see dkv status."
    return Readmission(Step.WAIT, f"{why}. {_MEANWHILE} {advice} {_RECOVER}")


def _names(names: Collection[str]) -> str:
    return ", ".join(sorted(names))


def concerns(former: Former, nodes: Nodes) -> bool:
    """Whether the member list ``nodes`` is relevant to the damaged node ``former``.

    It is if it comes from that node's own cluster, or from a cluster that has replaced it through ``dkv recover``.
    """
    if not former.cluster:
        return _listed(former, nodes) is not None
    return nodes.cluster == former.cluster or replaces(nodes.cluster, former.cluster)


def _listed(former: Former, nodes: Nodes) -> Listed | None:
    named = [each for each in nodes.members if each.id == former.name]
    return next((each for each in named if former.identity in ("", each.identity)), None)


def judge(former: Former, nodes: Nodes, groups: Sequence[Group], others: Others) -> Readmission:
    """Decide whether a node with damaged data may rejoin its cluster.

    ``nodes`` is a reply to ``GET /nodes`` from that cluster or its replacement (see ``concerns``). ``groups`` is the
    leader's list of Raft groups. It is empty if the leader's version does not support several groups.
    """
    if former.cluster not in ("", nodes.cluster):
        text = f"dkv recover has replaced its cluster by {nodes.cluster}"
        return Readmission(Step.WAIT, f"{text}. To join that one, start it with --join and an empty --data-dir")
    if not nodes.is_leaders:
        return _wait(f"{nodes.node} answers, but no leader does", others)
    member = _listed(former, nodes)
    if member is None:
        return Readmission(Step.STOP, "it is no longer a member")
    if any(group.id == former.damaged_group != HOME and former.name not in group.hosts for group in groups):
        return Readmission(Step.GO_ON)
    healthy = {each.id for each in nodes.members if each.reachable and each.id != former.name}
    lost = [group.id for group in groups if not _survives_without(group, former.name, healthy)]
    if lost or not _has_majority([each.id for each in nodes.members if each.voter], healthy):
        which = f"group {', '.join(map(str, lost))}" if lost else "the cluster"
        return _wait(f"{which} has no healthy majority without this node", others)
    if member.reachable:
        return Readmission(Step.WAIT, f"the leader still has a link to {member.identity}")
    return Readmission(Step.JOIN, identity=member.identity)


def _survives_without(group: Group, name: str, healthy: Collection[str]) -> bool:
    """Return whether a Raft group keeps its data and its quorum if the node ``name`` discards its replica.

    That is so if the node has no replica of the group, or if the group has a leader and a ``healthy`` majority. During
    a change of voters, a majority of either the old or the new voters is enough, because the leader may be using either
    set.
    """
    before = [node for node in group.hosts if node not in group.adding]
    if name not in group.hosts:
        return True
    return group.keys is not None and (_has_majority(before, healthy) or _has_majority(group.replicas, healthy))


def _has_majority(voters: Sequence[str], healthy: Collection[str]) -> bool:
    return 2 * sum(voter in healthy for voter in voters) > len(voters)
