"""A simulated node's disk with the product's files: ``Storage`` and ``FileCheckpoints`` over ``MemoryFiles``.

The plain ``Disk`` goes along as the log's dumb twin, so a start that has silently lost anything is a violation at once,
whether or not an election would have made a lost write of it.
"""

import random
from collections.abc import Sequence

from dkv.errors import FatalError
from dkv.kv.state_machine import KeyValue
from dkv.raft.contracts import NO_OP, CheckpointHeader, DiskFull, Entry, GroupId, LoggedState, NodeId
from dkv.raft.storage.checkpoint import FileCheckpoints
from dkv.raft.storage.journal import BLOCK_BYTES
from dkv.raft.storage.log_buffer import LogBuffer
from tests.sim import corruption
from tests.sim.crashes import GroupTwin, Twin, outline, trimmed_like, twin_of
from tests.sim.disk import Disk
from tests.sim.files import DIRECTORY, Crash, MemoryFiles, faults_with, new_directory, storage_on
from tests.sim.node import CLUSTER, GROUP
from tests.sim.truth import Violation

IDENTITY = b"sim"
JOURNAL_BLOCKS = (16, 64, 128)
"""A roll every 7 to 63 commits."""
POWER_LOSSES = 0.7
"""Of all crashes. The others end the process only, and what it had not flushed waits for a later one."""


class DataDirectory:
    """Of one node, for all its groups. ``damage``: what has hit it since a commit returned, for people."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._foreign: set[bytes] = set()
        """The checkpoints of another cluster that were put here."""
        self.files = new_directory(IDENTITY, rng.getrandbits(64), rng.choice(JOURNAL_BLOCKS) * BLOCK_BYTES)
        self.storage = storage_on(self.files)
        self.disks: dict[GroupId, GroupDisk] = {}
        self.damage = ""
        self._undecided: list[Twin] = []
        """What a start may give in the place of the twins' logs, since a crash within a commit."""

    def open(self) -> None:
        """Raises ``Damaged``."""
        self.storage = storage_on(self.files, CLUSTER)
        found, expected = twin_of(self.storage), self._twin()
        if found not in [trimmed_like(each, found) if self.damage else each for each in (expected, *self._undecided)]:
            raise Violation(f"LOST silently: a start gives {outline(found)}, not {outline(expected)}")
        self._undecided.append(expected)
        if not self._foreign <= set(self.files.contents().values()):
            raise Violation("a checkpoint of another cluster is CHANGED")
        for group, disk in self.disks.items():
            entries, disk.durable.term, disk.durable.vote, disk.durable.base_voters = found.groups[group]
            disk.durable.entries = list(entries)

    def _twin(self) -> Twin:
        logs = {group: disk.durable for group, disk in self.disks.items()}
        return Twin(IDENTITY, {g: GroupTwin(tuple(d.entries), d.term, d.vote, d.base_voters) for g, d in logs.items()})

    def commit(self) -> None:
        try:
            self.storage.commit()
        except Crash, DiskFull, FatalError:
            self._undecided.append(self._twin())
            raise
        finally:
            for disk in self.disks.values():
                Disk.commit(disk)
        self._undecided, self.damage = [], ""

    def crash(self) -> None:
        self.files.crash_after(None)
        if self._rng.random() < POWER_LOSSES:
            self.files.lose_power(self._rng)

    def corrupt(self) -> str:
        """One file of a stopped node. Returns the way."""
        self.files.lose_power(self._rng)
        foreign = [name for name, data in self.files.contents().items() if data in self._foreign]
        way, name = corruption.corrupt(self.files, self._rng, spared=foreign)
        self.damage = f"{way} in {name}"
        return way

    def add_foreign_checkpoint(self, group: GroupId) -> None:
        """Of a stopped node: an empty state of another cluster, at entries that this log has or will have."""
        log, scratch = self.disks[group].durable, MemoryFiles()
        last = log.entries[-1]._replace(command=NO_OP, index=log.entries[-1].index + self._rng.choice((0, 0, 5)))
        header = CheckpointHeader("another", group, last._replace(index=last.index - 1), last, log.base_voters)
        writer = FileCheckpoints(DIRECTORY, header.cluster, group, files=scratch).create(header)
        for block in KeyValue().freeze():
            writer.add(block)
        writer.finish()
        self.files.lose_power(self._rng)
        ((name, data),) = scratch.contents().items()
        if name not in self.files.contents():
            self.files.damage(name, data)
            self._foreign.add(data)


class GroupDisk(Disk):
    """One group's part of a ``directory``, founded here. ``durable`` has no checkpoints: they are in files only."""

    def __init__(self, directory: DataDirectory, group: GroupId, voters: Sequence[NodeId]) -> None:
        super().__init__(voters)
        self.directory, self._group = directory, group
        directory.storage.found_group(group, voters)
        directory.disks[group] = self

    @property
    def _log(self) -> LogBuffer:
        return self.directory.storage.group(self._group)

    def start(self) -> FileCheckpoints:
        return FileCheckpoints(DIRECTORY, CLUSTER, self._group, faults=faults_with(self.directory.files))

    def load(self) -> LoggedState:
        return self._log.load()

    def append(self, entry: Entry) -> None:
        super().append(entry)
        self._log.append(entry)

    def truncate_from(self, index: int) -> None:
        super().truncate_from(index)
        self._log.truncate_from(index)

    def trim_to(self, index: int, base_voters: Sequence[NodeId]) -> None:
        super().trim_to(index, base_voters)
        self._log.trim_to(index, base_voters)

    def reset(self, base: Sequence[Entry], base_voters: Sequence[NodeId]) -> None:
        super().reset(base, base_voters)
        self._log.reset(base, base_voters)

    def set_hard_state(self, term: int, vote: NodeId | None) -> None:
        super().set_hard_state(term, vote)
        self._log.set_hard_state(term, vote)

    def set_commit_index(self, index: int) -> None:
        super().set_commit_index(index)
        self._log.set_commit_index(index)


class FileDisk(GroupDisk):
    """The whole directory of a node with one group."""

    def __init__(self, voters: Sequence[NodeId], rng: random.Random) -> None:
        super().__init__(DataDirectory(rng), GROUP, voters)

    def start(self) -> FileCheckpoints:
        self.directory.open()
        return super().start()

    def commit(self) -> None:
        self.directory.commit()

    def crash(self) -> None:
        super().crash()
        self.directory.crash()
