"""One life of a node: the product's host, stores and sharding, wired as ``dkv.node.wiring`` does it."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from dkv.directory import Directory, MemberInfo, name_in
from dkv.kv import features
from dkv.kv.commands import Command, Op
from dkv.kv.state_machine import KeyValue
from dkv.placement.table import Table
from dkv.raft.configuration import decode_change
from dkv.raft.contracts import CheckpointCorrupt, GroupId, NodeId
from dkv.raft.host import Host, Phase
from dkv.raft.messages import CONFIGURATION
from dkv.raft.options import staggered
from dkv.raft.replica import Replica
from dkv.sharding.wiring import Dependencies, Sharding
from dkv.slots import HOME
from dkv.store.contract import Keys
from dkv.store.group import GroupStore
from dkv.store.store import Store
from dkv.watch.sharded_feed import feed_of, serve_other_nodes
from tests.sim.disk import Disk
from tests.sim.file_disk import GroupDisk
from tests.sim.files import Crash
from tests.sim.node import CLUSTER
from tests.sim.shards.loop import Loop
from tests.sim.shards.rules import Broken, Rule

if TYPE_CHECKING:
    from tests.sim.shards.world import World

NODES = tuple(f"n{number}.0000000{number}" for number in range(1, 7))
MEMBERS = {node: MemberInfo(node, name_in(node), node, node) for node in NODES}
FLUSH_S = 0.002
_UNSEEN = SimpleNamespace(observe=lambda value: None)


class PowerCut(Exception):
    """Ends a turn in its middle."""


class WatchedReplica(Replica[KeyValue]):
    """The product's, on a simulated disk. The truth sees all that it applies."""

    def __init__(self, process: Process, group: GroupId, founders: Sequence[NodeId]) -> None:
        self._process, self._world, self._opened_at = process, process.world, process.world.clock.time
        disk = process.disk(group, founders)
        super().__init__(
            cluster=CLUSTER,
            group=group,
            me=process.me,
            log=disk,
            checkpoints=disk.start(),
            new_machine=KeyValue,
            load_machine=process.load,
            clock=process.loop,
            rng=random.Random(self._world.rng.random()),
            options=staggered(self._world.profile.options, name_in(process.me)),
            background=partial(process.host.background, group=group),
        )

    def _apply(self, index: int, command: bytes) -> Any:
        results, truth = super()._apply(index, command), self._world.truth
        if command[0] == CONFIGURATION:
            truth.changed_voters(self.group, index, *decode_change(command))
        elif results is not None:
            truth.applied(self.group, self.machine, command[1:], results, partial(self._check_majority, index))
        return results

    def _check_majority(self, index: int) -> None:
        term = self._log.entry(index).term
        disks = {node: each[self.group].durable for node, each in self._world.disks.items() if self.group in each}
        have = {node for node, disk in disks.items() if disk.term_at(index) == term}
        if not any(2 * len(have & set(each)) > len(each) for each in (self.voters, self._log.voters_at(index))):
            raise Broken(Rule.DURABLE, f"entry {index} of group {self.group} is only on the disks of {sorted(have)}")
        self._world.counts["majorities on disk"] += 1

    def close(self, error: Any) -> Iterator[None]:
        self._world.truth.closed(self.group, self.me, self._opened_at)
        return super().close(error)


class Process:
    """To its host it is the storage, the links and the threads. One that ``is_doomed`` dies around its next write."""

    reserve_bytes = 0

    def __init__(self, world: World, me: NodeId) -> None:
        self.world, self.me, self.disks, rng = world, me, world.disks[me], world.rng
        self.loop = Loop(world.clock, rng.uniform(0, 1000), rng.uniform(0.9, 1.1))
        self._wall_s = rng.choice((0, 0, 3600, -3600))
        self._data_directory = world.damages.directories.get(me)
        self.is_alive, self.is_doomed = True, False
        self.up: set[NodeId] = set()
        self.loop.call_soon(self._assemble)

    def _assemble(self) -> None:
        world = self.world
        metrics = SimpleNamespace(fsync_duration=_UNSEEN, eventloop_lag=_UNSEEN)
        self.host = host = Host(storage=self, send=self.send, clock=self.loop, metrics=metrics, die=self.die)
        host._threads._background = self
        if world.commits_in_thread:
            host.flush_times.quickest_s = FLUSH_S
            host._threads._writer = SimpleNamespace(submit=self._commit_later)
        self._directory = Directory(MEMBERS[self.me], MEMBERS.values())
        self.home, self.store = self._open(HOME, world.founders)
        around = Dependencies(
            cluster=CLUSTER,
            life=world.rng.getrandbits(63),
            host=host,
            links=self,
            directory=self._directory,
            clock=self.loop,
            wall_ms=self._wall_ms,
            recover=self._recover,
            enable=self._enable,
            die=self.die,
            failed_after_s=world.profile.failed_after_s,
            notice_s=1.0,
        )
        self.sharding = Sharding(around, self.home, self.store)
        host.add(self.home, self.store)
        serve_other_nodes(self.sharding)
        self.feed = feed_of(self.sharding, CLUSTER)
        self.served = Store(self.store)
        self.sharding.when_sharded(lambda: self.served.open(self.sharding.store))

    @property
    def keys(self) -> Keys:
        return self.served.keys

    def disk(self, group: GroupId, founders: Sequence[NodeId]) -> Disk:
        if group not in self.disks:
            self.disks[group] = (
                Disk(founders) if self._data_directory is None else GroupDisk(self._data_directory, group, founders)
            )
        return self.disks[group]

    def _open(self, group: GroupId, founders: Sequence[NodeId]) -> tuple[Replica[KeyValue], GroupStore]:
        replica = WatchedReplica(self, group, founders)
        return replica, GroupStore(
            self.host,
            replica,
            self._directory,
            cluster=CLUSTER,
            clock=self.loop,
            commit_duration=_UNSEEN,
            wall_ms=self._wall_ms,
        )

    async def _recover(self, group: GroupId, table: Table) -> tuple[Replica[KeyValue], GroupStore]:
        await asyncio.sleep(self.world.rng.random() * 0.05)
        return self._open(group, table.groups[group].founders)

    async def _enable(self, commands: Sequence[Command], deadline: float) -> None:
        level = max(features.SHARDED, self.world.feature_level)
        await self.store.write([Command(Op.SET, features.KEY, str(level))], deadline=deadline)
        await self.store.write(commands, deadline=deadline)

    def _wall_ms(self) -> int:
        return int((self.world.clock.time + self._wall_s) * 1000)

    def load(self, blocks: Iterator[bytes]) -> KeyValue:
        machine = KeyValue.load(blocks)
        if machine.shard is not None:
            self.world.counts["states loaded within a move"] += bool(machine.shard.migration.moving)
            self.world.counts["states loaded within a transaction"] += bool(machine.shard.prepared.taken)
        return machine

    def die(self, error: BaseException) -> None:
        if self.is_alive:
            self.world.fail(error)

    def end(self) -> None:
        self.is_alive, self.host._phase = False, Phase.ENDED
        self.sharding.tasks.close()
        self.loop.close()
        for disk in self.disks.values():
            disk.crash()
        if self._data_directory is not None:
            self._data_directory.crash()

    # ---- what the host is given

    def has_work(self) -> bool:
        return any(disk._pending for disk in self.disks.values())

    def _commit_later(self, commit: Callable[[], object]) -> Future[object]:
        future: Future[object] = Future()

        def run() -> None:
            self.world.counts["commits in a thread"] += 1
            try:
                future.set_result(commit())
            except Exception as error:
                future.set_exception(error)

        self.loop.call_later(self.world.rng.uniform(1, 3) * FLUSH_S, lambda: self.is_alive and run())
        return future

    def commit(self) -> None:
        written = [disk for disk in self.disks.values() if disk._pending]
        if self._data_directory is not None:
            self._data_directory.files.crash_after(self.world.rng.randrange(5) if self.is_doomed and written else None)
            with suppress(Crash):
                self._data_directory.commit()
        elif not self.is_doomed or self.world.rng.random() < 0.5:
            for disk in written:
                disk.commit()
        if self.is_doomed and written:
            self.is_alive = False
            self.world.counts["crashes within a turn"] += 1
            raise PowerCut

    def free_bytes(self) -> int:
        return 1 << 40

    def send(self, node: NodeId, frames: Sequence[tuple[GroupId, bytes]]) -> None:
        if self.is_alive and node in self.up:
            self.world.links.send(self.me, node, frames)

    def receive(self, sender: NodeId, frames: Sequence[tuple[GroupId, bytes]]) -> None:
        for group, body in frames if self.is_alive else ():
            self.host.deliver(sender, group, body)

    def is_up(self, node: NodeId) -> bool:
        return node in self.up

    def submit(self, work: Callable[[], object]) -> Future[object]:
        future: Future[object] = Future()

        def run() -> None:
            try:
                future.set_result(work())
            except CheckpointCorrupt as error:  # It was superseded before it was read.
                future.set_exception(error)

        self.loop.call_later(self.world.rng.random() * 0.05, lambda: self.is_alive and run())
        return future
