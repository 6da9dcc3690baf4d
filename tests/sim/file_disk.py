"""A simulated node's disk with the product's files: ``Storage`` and ``FileCheckpoints`` over ``MemoryFiles``.

The plain ``Disk`` goes along as the log's dumb twin, so a start that has silently lost anything is a violation at once,
whether or not an election would have made a lost write of it.
"""

from __future__ import annotations

import random
from collections.abc import Sequence

from dkv.raft.checkpoint import FileCheckpoints
from dkv.raft.contracts import Entry, LoggedState, NodeId
from dkv.raft.journal import BLOCK_BYTES
from dkv.raft.storage import Storage
from tests.sim.crashes import GroupTwin, Twin, outline, twin_of
from tests.sim.disk import Disk
from tests.sim.files import DIRECTORY, Crash, faults_with, new_directory, storage_on
from tests.sim.node import CLUSTER, GROUP
from tests.sim.truth import Violation

IDENTITY = b"sim"
JOURNAL_BLOCKS = (16, 64, 128)
"""A roll every 7 to 63 commits."""
POWER_LOSSES = 0.7
"""Of all crashes. The others end the process only, and what it had not flushed waits for a later one."""


class FileDisk(Disk):
    """``durable`` has no checkpoints: they are in ``files`` only."""

    def __init__(self, voters: Sequence[NodeId], rng: random.Random) -> None:
        super().__init__(voters)
        self._rng = rng
        self.files = new_directory(IDENTITY, rng.getrandbits(64), rng.choice(JOURNAL_BLOCKS) * BLOCK_BYTES)
        self._storage: Storage = storage_on(self.files)
        self._storage.found_group(GROUP, voters)
        self._log = self._storage.group(GROUP)
        self._undecided: list[Twin] = []
        """What a start may give in the place of ``durable``, since a crash within a commit."""

    def start(self) -> FileCheckpoints:
        """Raises ``Damaged``."""
        self._storage = storage_on(self.files)
        found, expected = twin_of(self._storage), self._twin()
        if found != expected and found not in self._undecided:
            raise Violation(f"LOST silently: a start gives {outline(found)}, not {outline(expected)}")
        self._undecided.append(expected)
        self._log, durable = self._storage.group(GROUP), self.durable
        entries, durable.term, durable.vote, durable.base_voters = found.groups[GROUP]
        durable.entries = list(entries)
        return FileCheckpoints(DIRECTORY, CLUSTER, GROUP, faults=faults_with(self.files))

    def _twin(self) -> Twin:
        d = self.durable
        return Twin(IDENTITY, {GROUP: GroupTwin(tuple(d.entries), d.term, d.vote, d.base_voters)})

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
        self._log.set_commit_index(index)

    def commit(self) -> None:
        try:
            self._storage.commit()
        except Crash:
            self._undecided.append(self._twin())
            raise
        finally:
            super().commit()
        self._undecided.clear()

    def crash(self) -> None:
        super().crash()
        self.files.crash_after(None)
        if self._rng.random() < POWER_LOSSES:
            self.files.lose_power(self._rng)
