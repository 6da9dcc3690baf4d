"""One life of a node, assembled by the product's ``Wiring``. Its links, disks, threads and gossip are models."""

from __future__ import annotations

import random
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import dkv
from dkv.cluster.identity import Identity
from dkv.cluster.moves import Moves
from dkv.directory import Directory, MemberInfo, name_in
from dkv.errors import Unreachable
from dkv.kv.state_machine import KeyValue
from dkv.node.wiring import Wiring, start_raft
from dkv.raft.configuration import decode_change
from dkv.raft.contracts import GroupId, NodeId
from dkv.raft.host import Phase
from dkv.raft.messages import CONFIGURATION
from dkv.raft.pysyncobj_engine import LEADER
from dkv.raft.replica import Replica
from dkv.runtime.metrics import Metrics
from dkv.slots import HOME
from dkv.store.contract import Keys
from dkv.store.store import Store
from tests.sim.files import DIRECTORY
from tests.sim.node import CLUSTER
from tests.sim.shards.loop import Loop
from tests.sim.shards.rules import Broken, Rule
from tests.sim.shards.storage import BACKGROUND_S_MAX, FLUSH_S, Storage

if TYPE_CHECKING:
    from tests.sim.shards.world import World

NODES = tuple(f"n{number}.0000000{number}" for number in range(1, 7))
HINTS = DIRECTORY / "members.json"
_METRICS = Metrics(dkv.__version__)
"""All processes share these, since nothing reads them."""


def member_of(node: NodeId) -> MemberInfo:
    host = node.replace(".", "-")
    return MemberInfo(node, name_in(node), f"{host}:1", f"{host}:2")


def node_at(address: str) -> NodeId:
    return address.partition(":")[0].replace("-", ".")


class WatchedReplica(Replica[KeyValue]):
    """The product's, on a simulated disk. The truth sees all that it applies."""

    def __init__(self, world: World, *, load_machine: Callable[[Iterator[bytes]], KeyValue], **arguments: Any) -> None:
        self._world = world
        self._opened_in_world_at = world.clock.time
        """By the world's clock. The replica's own ``freshness._opened_at`` is by the node's."""
        super().__init__(load_machine=lambda blocks: self._loaded(load_machine(blocks)), **arguments)

    def _loaded(self, machine: KeyValue) -> KeyValue:
        if machine.shard is not None:
            self._world.counts["states loaded within a move"] += bool(machine.shard.migration.moving)
            self._world.counts["states loaded within a transaction"] += bool(machine.shard.prepared.taken)
        return machine

    def _role_changed(self, old: int, new: int) -> None:
        super()._role_changed(old, new)
        if new == LEADER:
            self._world.truth.elected(self.group, self.me, self.term)

    def _apply(self, index: int, command: bytes) -> Any:
        results, truth = super()._apply(index, command), self._world.truth
        truth.committed(self.group, self.log.entry(index))
        if command[0] == CONFIGURATION:
            truth.changed_voters(self.group, index, *decode_change(command))
        elif results is not None:
            truth.applied(self.group, self.machine, command[1:], results, partial(self._check_majority, index))
        return results

    def _check_majority(self, index: int) -> None:
        term = self.log.entry(index).term
        disks = {node: each[self.group].durable for node, each in self._world.disks.items() if self.group in each}
        have = {node for node, disk in disks.items() if disk.term_at(index) == term}
        if not any(2 * len(have & set(each)) > len(each) for each in (self.voters, self.log.voters_at(index))):
            raise Broken(Rule.DURABLE, f"entry {index} of group {self.group} is only on the disks of {sorted(have)}")
        self._world.counts["majorities on disk"] += 1

    def close(self, error: Any) -> Iterator[None]:
        self._world.truth.closed(self.group, self.me, self._opened_in_world_at)
        return super().close(error)


class Process:
    """To the product it is the ``Peers``. One that ``is_doomed`` dies around its next write.

    It knows all of ``NODES``, and the operator changes its voters directly. ``members.process`` has one that joins.
    """

    def __init__(self, world: World, me: NodeId) -> None:
        self.world, self.me, rng = world, me, world.rng
        self.loop = Loop(world.clock, rng.uniform(0, 1000), rng.uniform(0.9, 1.1))
        self._wall_s = rng.choice((0, 0, 3600, -3600))
        self.config = world.profile.config(name_in(me))
        self.storage = Storage(self)
        self.gossip = world.gossip.start(me, self.loop)
        self.is_alive, self.is_doomed = True, False
        self.up: set[NodeId] = set()
        self.addresses: Mapping[NodeId, str] = {}
        self.on_caller: list[Callable[[NodeId], None]] = []
        self.spawn(self._start())

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = self.loop.create_task(work)
        task.add_done_callback(lambda _: task.cancelled() or (task.exception() and self.die(task.exception())))

    async def _start(self) -> None:
        world = self.world
        if HOME not in self.storage.groups:
            self.storage.found_group(HOME, world.founders)
        identity = Identity(cluster=CLUSTER, name=name_in(self.me), identity=self.me, founder=world.founders[0])
        directory = Directory(member_of(self.me), self._hints())
        self.components = parts = await self._wiring().assemble(
            self.storage, identity, directory, Moves(directory.me, {})
        )
        self.host, self.home, self.store = parts.host, parts.replica, parts.store
        self.sharding, self.feed = parts.sharding, parts.feed
        self._simulate_threads()
        start_raft(parts)
        self.gossip.on_change = parts.membership.on_gossip_change
        self.served = Store(self.store)
        self.sharding.when_sharded(lambda: self.served.open(self.sharding.store))

    def _hints(self) -> list[MemberInfo]:
        return [member_of(node) for node in NODES]

    def _wiring(self) -> Wiring:
        return Wiring(
            config=self.config,
            clock=self.loop,
            wall_ms=lambda: int((self.world.clock.time + self._wall_s) * 1000),
            rng=random.Random(self.world.rng.random()),
            metrics=_METRICS,
            faults=None,
            hints=HINTS,
            call=self.call,
            gossip=self.gossip,
            requests=None,
            fail=self.die,
            new_peers=lambda *arguments, **callbacks: self,
            new_replica=partial(WatchedReplica, self.world),
        )

    def _simulate_threads(self) -> None:
        self.loop.thread_s = lambda: self.world.rng.random() * BACKGROUND_S_MAX
        self.host._threads._background = SimpleNamespace(submit=self.storage.run_in_thread)
        if self.world.commits_in_thread:
            self.host.flush_times.quickest_s = FLUSH_S
            self.host._threads._writer = SimpleNamespace(submit=self.storage.commit_in_thread)

    async def call(self, rest: str, method: str, path: str, body: Any, deadline: float) -> Any:
        assert path == "/readyz", f"{method} {path} in a world without membership"
        raise Unreachable("This world has no REST API.")

    @property
    def keys(self) -> Keys:
        return self.served.keys

    def die(self, error: BaseException) -> None:
        if self.is_alive:
            self.world.fail(error)

    def end(self) -> None:
        self.is_alive, self.host._phase = False, Phase.ENDED
        self.sharding.tasks.close()
        self.loop.close()
        self.storage.crash()

    # ---- the links

    def set_addresses(self, addresses: Mapping[NodeId, str]) -> None:
        for node in sorted(self.addresses.keys() - addresses.keys()):
            self.world.links.disconnect(self.me, node, reset=False)
            self.world.links.disconnect(node, self.me, reset=True)
        if addresses != self.addresses:
            self.addresses = addresses
            self.world.clock.after(self.world.links.delay_s(), self.world.links.connect)

    def send(self, node: NodeId, frames: Sequence[tuple[GroupId, bytes]]) -> None:
        if self.is_alive and node in self.up:
            self.world.links.send(self.me, node, frames)

    def receive(self, sender: NodeId, frames: Sequence[tuple[GroupId, bytes]]) -> None:
        for group, body in frames if self.is_alive else ():
            self.host.deliver(sender, group, body)

    def is_up(self, node: NodeId) -> bool:
        return node in self.up

    def is_caller(self, node: NodeId) -> bool:
        return node in self.world.processes and self.me in self.world.processes[node].up

    def attend(self) -> None:
        """The model has no pings to speed up."""
