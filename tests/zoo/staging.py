"""What the stories of reported bugs share: a staged cluster, its disks, and checks that it serves."""

import random
from collections.abc import Sequence
from typing import Any

from dkv.raft.contracts import NodeId
from dkv.raft.storage.checkpoint import FileCheckpoints
from tests.sim.file_disk import FileDisk, GroupDisk
from tests.sim.files import storage_on
from tests.sim.node import CLUSTER
from tests.sim.stage import A, Stage

PATIENCE_S = 10.0
"""Simulated time, enough for many elections."""


class NothingSurvives(random.Random):
    """With this, a power loss keeps no sector and no name that was not flushed."""

    def random(self) -> float:
        return 0.999

    def choice(self, seq: Any) -> Any:
        return seq[0]


class UncheckedDisk(FileDisk):
    """The product's files without the twin's check at a start, so that a story sees what a loss leads to."""

    def __init__(self, voters: Sequence[NodeId]) -> None:
        super().__init__(voters, random.Random(0))

    def start(self) -> FileCheckpoints:
        self.directory.storage = storage_on(self.directory.files, CLUSTER)
        return GroupDisk.start(self)

    def commit(self) -> None:
        self.directory.storage.commit()

    def crash(self) -> None:
        self.directory.files.lose_power(NothingSurvives())


def led_by_a(*others: NodeId, **options: Any) -> Stage:
    stage = Stage(A, *others, **options)
    stage.elect(A, *others)
    stage.run(0.5)
    return stage


def written(stage: Stage, leader: NodeId, key: str, value: str = "") -> bool:
    write = stage.write(leader, key, value)
    stage.run(0.2)
    return write.succeeded


def takes_writes(stage: Stage) -> bool:
    """Whether the cluster acknowledges a write, after it has had time to recover."""
    stage.run(PATIENCE_S)
    return any(written(stage, me, "probe") for me in stage.players if stage[me].is_leader)


def leader_has(stage: Stage, key: str) -> bool:
    stage.run(PATIENCE_S)
    (leader,) = (me for me in stage.players if stage[me].is_leader)
    return stage[leader].machine.get(key) is not None


# ---- Raft
