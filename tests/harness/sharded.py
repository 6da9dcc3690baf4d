"""A cluster of five nodes and four groups at rest, as its table, its survey and its samples."""

from collections.abc import Collection
from typing import Any

from dkv_harness.history.records import NodeSample, ReplicaSample
from dkv_harness.survey.shards import Group, Replica, Table
from dkv_harness.survey.status import NodeStatus
from dkv_harness.survey.survey import Member, State, Survey
from msgspec.structs import replace

NODES = ("n1", "n2", "n3", "n4", "n5")
HOLDERS = {1: NODES, 2: ("n2", "n3", "n4"), 3: ("n3", "n5", "n1"), 4: ("n4", "n5", "n2")}
"""The first one leads."""
TABLE = Table(
    version=9,
    settled=True,
    node="n1",
    replicas=3,
    slots=tuple(1 + slot // 64 for slot in range(256)),
    epochs=(2,) * 256,
    groups=tuple(Group(group, replicas=holders, slots=64) for group, holders in HOLDERS.items()),
)


def _roles(node: str) -> dict[int, str]:
    return {group: "leader" if held[0] == node else "follower" for group, held in HOLDERS.items() if node in held}


def survey(dead: Collection[str] = (), table: Table = TABLE) -> Survey:
    def member(node: str) -> Member:
        replicas = tuple(
            Replica(group, role, 1, 7, 7, 7, HOLDERS[group], 64, 3) for group, role in _roles(node).items()
        )
        status = NodeStatus(replicas[0].role, 1, 7, 7, NODES, groups=replicas)
        return Member(node, "", State.KILLED) if node in dead else Member(node, "", State.RUNNING, 1, status=status)

    return Survey(tuple(map(member, NODES)), table=table)


def samples(at: tuple[str, int] = ("", 0), **changes: Any) -> list[NodeSample]:
    """``changes`` are made to the replica ``at`` that node and group."""
    log: dict[str, Any] = {"term": 1, "commit": 7, "applied": 7, "last": 7}

    def replica(node: str, group: int, role: str) -> ReplicaSample:
        made = ReplicaSample(group=group, role=role, voters=HOLDERS[group], digest=f"d{group}", slots=64, **log)
        return replace(made, **changes) if (node, group) == at else made

    def sample(node: str) -> NodeSample:
        replicas = tuple(replica(node, *each) for each in _roles(node).items())
        return NodeSample(time_s=1.0, node=node, process="running", role=_roles(node)[1], replicas=replicas, **log)

    return list(map(sample, NODES))
