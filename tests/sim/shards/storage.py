"""The storage and the threads of one simulated process, over disks that outlast it."""

from __future__ import annotations

import errno
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from enum import StrEnum
from typing import TYPE_CHECKING

from dkv.raft.contracts import CheckpointStore, DiskFull, GroupId, NodeId
from dkv.raft.storage.closed_replicas import ClosedReplicas
from tests.sim.disk import Disk
from tests.sim.file_disk import GroupDisk
from tests.sim.files import DIRECTORY, Crash

if TYPE_CHECKING:
    from tests.sim.shards.process import Process

FLUSH_S = 0.002
BACKGROUND_S_MAX = 0.05
SLOW_S_MAX = 0.4


class DiskFault(StrEnum):
    SLOW = "slow"
    HUNG = "hung"
    NEARLY_FULL = "nearly full"
    FULL = "full"
    FAILING = "failing"
    """Some writes to the product's files end with an I/O error."""


class PowerCut(Exception):
    """Ends a turn in its middle."""


class Storage:
    """What ``Wiring`` and the host use of the product's ``Storage``."""

    reserve_bytes = 1 << 20

    def __init__(self, process: Process) -> None:
        self._process = process
        self._world = world = process.world
        self.disks = world.disks[process.me]
        self.files = world.small_files[process.me]
        self.closed_replicas = ClosedReplicas(DIRECTORY, self.files)
        self.fault: DiskFault | None = None
        self.had_io_error = False
        self._directory = world.damages.directories.get(process.me)
        if self._directory is not None:
            self._directory.files.is_full = self._refuses_write

    @property
    def groups(self) -> tuple[GroupId, ...]:
        return tuple(self.disks)

    def found_group(self, group: GroupId, founders: Sequence[NodeId]) -> None:
        self.disks[group] = Disk(founders) if self._directory is None else GroupDisk(self._directory, group, founders)

    def group(self, group: GroupId) -> Disk:
        return self.disks[group]

    def checkpoints(self, cluster: str, group: GroupId) -> CheckpointStore:
        return self.disks[group].start()

    def raise_format(self, to: int) -> None:
        """No older version opens these disks."""

    def be_sparing(self, sparing: bool) -> None:
        """The free space depends only on ``fault``."""

    def free_bytes(self) -> int:
        return {DiskFault.FULL: 0, DiskFault.NEARLY_FULL: self.reserve_bytes // 2}.get(self.fault, 1 << 40)

    def has_work(self) -> bool:
        if self._directory is not None and self._directory.storage.has_work():
            return True
        return any(disk._pending for disk in self.disks.values())

    def commit(self) -> None:
        rng = self._world.rng
        written = [disk for disk in self.disks.values() if disk._pending]
        crashes = self._process.is_doomed and written
        if self._directory is not None:
            self._directory.files.crash_after(rng.randrange(5) if crashes else None)
            with suppress(Crash):
                self._directory.commit()
        elif written and self.fault is DiskFault.FULL:
            raise DiskFull("the simulated disk is full")
        elif not crashes or rng.random() < 0.5:
            for disk in written:
                disk.commit()
        if crashes:
            self._process.is_alive = False
            self._world.counts["crashes within a turn"] += 1
            raise PowerCut

    def crash(self) -> None:
        self.fault = None
        for disk in self.disks.values():
            disk.crash()
        if self._directory is not None:
            self._directory.crash()

    def _refuses_write(self) -> bool:
        if self.fault is DiskFault.FAILING and self._world.rng.random() < 0.3:
            self.had_io_error = True
            raise OSError(errno.EIO, "I/O error")
        return self.fault is DiskFault.FULL

    # ---- threads

    def commit_in_thread(self, commit: Callable[[], object]) -> Future[object]:
        self._world.counts["commits in a thread"] += 1
        return self._run_later(self._world.rng.uniform(1, 3) * FLUSH_S, commit)

    def run_in_thread(self, work: Callable[[], object]) -> Future[object]:
        return self._run_later(self._world.rng.random() * BACKGROUND_S_MAX, work)

    def _run_later(self, delay_s: float, work: Callable[[], object]) -> Future[object]:
        future: Future[object] = Future()
        loop = self._process.loop

        def run() -> None:
            if self.fault is DiskFault.HUNG:
                loop.call_later(SLOW_S_MAX, run)
            elif self._process.is_alive:
                try:
                    future.set_result(work())
                except Exception as error:
                    future.set_exception(error)

        loop.call_later(self._world.rng.random() * SLOW_S_MAX if self.fault is DiskFault.SLOW else delay_s, run)
        return future
