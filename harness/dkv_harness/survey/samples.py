"""Converts a node's status replies to a ``NodeSample``, the record that a chaos run saves and checks."""

from collections.abc import Mapping

from dkv_harness.history.records import NodeSample, ReplicaSample
from dkv_harness.survey.shards import Replica
from dkv_harness.survey.status import Digest, NodeStatus


def dkv_sample(name: str, process: str, status: NodeStatus | None, digest: Digest | None, damage: str) -> NodeSample:
    """Build a node's sample. The role is left empty if the node does not answer, is still starting or is damaged."""
    if status is None:
        return NodeSample(time_s=0.0, node=name, process=process, damage=damage)
    digests = {each.id: each for each in digest.groups} if digest else {}
    return NodeSample(
        time_s=0.0,
        node=name,
        process=process,
        role=status.role,
        term=status.term,
        leader=status.leader.id if status.leader else "",
        commit=status.commit_index,
        applied=digest.index if digest else status.applied_index,
        last=status.last_index,
        voters=status.voters,
        digest=digest.digest if digest else "",
        vote=status.vote or "",
        settled=status.phase == "idle",
        pid=status.pid,
        identity=status.identity,
        avoided=status.speed.avoided or bool(status.unstable),
        replicas=tuple(_replica_sample(replica, digests.get(replica.id)) for replica in status.groups),
    )


def _replica_sample(replica: Replica, digest: Digest | None) -> ReplicaSample:
    return ReplicaSample(
        group=replica.id,
        role=replica.role,
        term=replica.term,
        commit=replica.commit_index,
        applied=digest.index if digest else replica.applied_index,
        last=replica.last_index,
        voters=tuple(sorted(replica.voters)),
        digest=digest.digest if digest else "",
        slots=replica.slots,
        prepared=replica.prepared,
    )


def adapted_sample(name: str, process: str, statuses: Mapping[str, NodeStatus]) -> NodeSample:
    """Build the ``NodeSample`` of a node of a system other than dkv.

    Such a node does not report who its leader is. If exactly one node leads in the same term, that node is recorded as
    its leader.
    """
    if (status := statuses.get(name)) is None:
        return NodeSample(time_s=0.0, node=name, process=process)
    leaders = [other for other, its in statuses.items() if its.role == "leader" and its.term == status.term]
    return NodeSample(
        time_s=0.0,
        node=name,
        process=process,
        role=status.role,
        term=status.term,
        leader=leaders[0] if len(leaders) == 1 and status.role != "candidate" else "",
        commit=status.commit_index,
        applied=status.applied_index,
        last=status.commit_index,
    )
