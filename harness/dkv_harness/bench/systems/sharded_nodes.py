"""``ShardedNodes`` is the cluster that ``bench --matrix shards`` measures: dkv with several Raft groups.

Its load comes from ``routed_load``. A *table* is a reply of ``/v1/shards``, which maps slots (hash classes of keys) to
groups, and groups to nodes. The functions at the end of this module compute from such tables how evenly the data is
spread, and what has moved.
"""

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

from dkv.client import Client, DkvError
from dkv.slots import HOME, SLOTS
from dkv_harness.bench import process_usage
from dkv_harness.bench.systems.dkv_nodes import DkvNodes
from dkv_harness.cluster.configuration.layout import ONE_GROUP
from dkv_harness.cluster.supervision import control
from dkv_harness.errors import HarnessError, Undecided
from dkv_harness.generators.routed_load import Counts, RoutedLoad, Work

SETTLE_S = 90.0
"""How long to wait for the cluster to assign its replicas and leaders. It allows for fewer cores than nodes."""
POLL_S = 0.25
"""How often the shard table is read. The Python client uses the same interval while slots move."""
WARM_S = 0.3
"""The duration of the unmeasured warm-up, in which nodes accept the connections and their queues fill."""

Table = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class RoutedBlock:
    """The result of one measured period of load. ``cpu_s`` is the CPU time that each node used in it."""

    counts: Counts
    duration_s: float
    cpu_s: dict[str, float]
    generator_cpu_s: float

    @property
    def count(self) -> int:
        """The number of successful requests. It is at least 1, since ``measure`` raises otherwise."""
        return len(self.counts.latencies_s)


class ShardedNodes(DkvNodes):
    """A dkv cluster with several groups. Its methods raise HarnessError."""

    _is_sharded = False

    async def start(self) -> None:
        await super().start()
        self._is_sharded = self.system.spec.layout != ONE_GROUP

    async def served_by_all(self) -> int | None:
        return await self.served([*map(self.address, self.system.nodes)])

    async def ask(self, question: Callable[[Client], Table]) -> Table:
        def ask() -> Table:
            with Client(map(self.address, self.system.nodes)) as client:
                return question(client)

        try:
            return await asyncio.to_thread(ask)
        except DkvError as error:
            raise HarnessError(f"{self.name}: {error.message} Its logs are in {self.system.run_dir.path}") from error

    async def shard(self, groups: int, replicas: int) -> Table:
        await self.ask(lambda client: client.set_shards(groups=groups, replicas=replicas))
        self._is_sharded = True
        return await self.wait_placed()

    async def balance(self, *, is_on: bool) -> None:
        await self.ask(lambda client: client.set_shards(balance=is_on))

    async def wait_placed(self) -> Table:
        """Wait until the cluster has finished placing its Raft groups, and return the shard table.

        The table must be the same in two consecutive reads, show no pending change, and name a leader for each group.
        """
        deadline = time.monotonic() + SETTLE_S
        last = None
        while time.monotonic() < deadline:
            table = await self.ask(Client.shards)
            groups = table["groups"] if table["version"] and table["settled"] else None
            if groups and groups == last and all(group["leader"] for group in groups):
                return table
            last = groups
            await asyncio.sleep(POLL_S)
        raise Undecided(
            f"{self.name} has not settled within {SETTLE_S:g} s: its Raft groups are still changing, or one has no "
            f"leader; its logs are in {self.system.run_dir.path}"
        )

    @asynccontextmanager
    async def limited(self, share: float) -> AsyncIterator[None]:
        """Limit each node to this share of a core during the ``with`` block, as ``--cpu`` does."""
        await asyncio.to_thread(control.ask, self.system.run_dir, "limit", share=share)
        try:
            yield
        finally:
            await asyncio.to_thread(control.ask, self.system.run_dir, "limit", share=0)

    @asynccontextmanager
    async def loaded(self, work: Work, clients: int) -> AsyncIterator[RoutedLoad]:
        if self._is_sharded:
            leaders = _leaders(await self.wait_placed())
        else:
            leaders = [self.address((await self.leader() or await self.wait_settled()).name)] * SLOTS
        generator = RoutedLoad(work, leaders)
        try:
            await generator.start(clients)
        except TimeoutError:
            await generator.stop()
            raise Undecided(
                f"timed out while {clients} benchmark clients were connecting to {self.name}: some connections got no "
                "reply"
            ) from None
        following = asyncio.create_task(self._follow(generator))
        try:
            await asyncio.sleep(WARM_S)
            yield generator
        finally:
            following.cancel()
            await generator.stop()

    async def _follow(self, generator: RoutedLoad) -> None:
        """Keep reading the shard table, and update the group leaders to which the load generator sends its requests.

        Redirects are not enough, because the leader of the home group (group 1) relays requests without redirecting.
        """
        while self._is_sharded:
            await asyncio.sleep(POLL_S)
            with suppress(HarnessError):  # If the cluster does not answer, the generator counts failures.
                table = await self.ask(Client.shards)
                if all(group["leader"] for group in table["groups"]):
                    generator.leaders = _leaders(table)

    def cpu_s(self) -> dict[str, float]:
        """Return each node's CPU time. Child processes are ignored: finding them would delay the load by some ms."""
        try:
            return {name: process_usage.own_cpu_s(pid) for name, pid in self.pids().items()}
        except OSError as error:
            raise HarnessError(f"a node of {self.name} has exited; its log is in {self.system.run_dir.path}") from error

    async def measure(self, generator: RoutedLoad, meanwhile: Awaitable[object], *, ends: bool = True) -> RoutedBlock:
        """Measure the running load until the awaitable ``meanwhile`` completes, and return the result.

        If ``ends`` is true, the load is then stopped, and the requests in flight are awaited and counted, so that no
        slow request is missed. If it is false, the load keeps running, so every client is busy for the whole measured
        period. That gives a more accurate throughput when requests take long.
        """
        before_s = self.cpu_s()
        own_s = time.process_time()
        began_s = time.monotonic()
        counts = generator.counts = Counts(failures=generator.counts.failures)
        await meanwhile
        if ends:
            await generator.stop()
        else:
            generator.counts = Counts(failures=counts.failures)
        duration_s = time.monotonic() - began_s
        own_s = time.process_time() - own_s
        if not counts.latencies_s:
            raise HarnessError(f"{self.name} acknowledged no write in {duration_s:.1f} s: {dict(counts.failures)}")
        return RoutedBlock(
            counts, duration_s, {name: now_s - before_s[name] for name, now_s in self.cpu_s().items()}, own_s
        )


def _leaders(table: Table) -> list[str]:
    leaders = {group["id"]: group["leader"]["rest"] for group in table["groups"]}
    return [leaders[group] for group in table["slots"]]


def _replicas(table: Table) -> set[tuple[int, str]]:
    """Return each replica as (group, node), except those of group 1 (the home group), which is at every node."""
    return {(group["id"], name) for group in table["groups"] if group["id"] != HOME for name in group["replicas"]}


def _leaderships(table: Table) -> set[tuple[int, str]]:
    return {(group["id"], group["leader"]["id"]) for group in table["groups"]}


def unevenness(table: Table, nodes: Sequence[str]) -> dict[str, int]:
    """Return how unevenly the shard table spreads slots over groups, and replicas and leaders over nodes.

    Each of the three values is the largest count minus the smallest.
    """

    def at_nodes(pairs: Iterable[tuple[int, str]]) -> list[int]:
        counts = Counter(name for _, name in pairs)
        return [counts[name] for name in nodes]

    counts = {
        "slots": [group["slots"] for group in table["groups"]],
        "replicas": at_nodes(_replicas(table)),
        "leaderships": at_nodes(_leaderships(table)),
    }
    return {what: max(each) - min(each) for what, each in counts.items()}


def moved_slots(before: Table, after: Table) -> list[int]:
    """Return the slots that have moved between two shard tables.

    This compares the number of each slot's last move (its *epoch*), so a slot that moved away and back also counts.
    """
    return [slot for slot, epoch in enumerate(before["epochs"]) if after["epochs"][slot] != epoch]


def moves(before: Table, after: Table, newcomer: str) -> dict[str, int]:
    """Count what has moved between the shard tables ``before`` and ``after``, when the node ``newcomer`` joined.

    The result has the numbers of replicas and of leaderships that moved to that node, and the number of all other
    moves.
    """
    replicas = [name for _, name in _replicas(after) - _replicas(before)]
    leaderships = [name for _, name in _leaderships(after) - _leaderships(before)]
    others = sum(name != newcomer for name in replicas + leaderships) + len(moved_slots(before, after))
    return {"replicas": replicas.count(newcomer), "leaderships": leaderships.count(newcomer), "others": others}
