"""The survey that a fake system gives, which is simplest to describe by its samples."""

from collections.abc import Iterable

from dkv_harness.history.records import NodeSample
from dkv_harness.survey.shards import Leader
from dkv_harness.survey.status import Digest, NodeStatus
from dkv_harness.survey.survey import Member, State, Survey


def survey_from(samples: Iterable[NodeSample], *, is_adapted: bool = False) -> Survey:
    return Survey(tuple(map(_member, samples)), is_adapted=is_adapted)


def _member(sample: NodeSample) -> Member:
    status = NodeStatus(
        sample.role,
        sample.term,
        sample.commit,
        sample.applied,
        sample.voters,
        last_index=sample.last,
        leader=Leader(sample.leader) if sample.leader else None,
        phase="idle" if sample.settled else "busy",
        pid=sample.pid,
        identity=sample.identity,
    )
    digest = Digest(sample.applied, sample.digest) if sample.digest else None
    state = State(sample.process)
    return Member(sample.node, "", state, status=status if sample.role else None, damage=sample.damage, digest=digest)
