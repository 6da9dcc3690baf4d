"""``ShardedNodes`` is the contender of ``--matrix shards``: dkv, sharded by its API and loaded by ``routed_load``.

The pure functions below it read documents of ``/v1/shards``: how even a placement is, and what has moved.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

from dkv.client import Client, DkvError
from dkv.slots import HOME, SLOTS
from dkv_harness.bench import machine
from dkv_harness.bench.routed_load import Counts, RoutedLoad, Work
from dkv_harness.bench.systems.dkv_nodes import DkvNodes
from dkv_harness.cluster.layout import ONE_GROUP
from dkv_harness.errors import HarnessError, Undecided

SETTLE_S = 90.0
"""The timeout for replicas and leaderships to be placed, on a machine with fewer cores than nodes."""
POLL_S = 0.25
"""The interval of reads of the table of slots. The Python client uses the same while slots move."""
WARM_S = 0.3
"""Load before anything is counted, in which nodes accept the connections and their queues fill."""

Table = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class RoutedBlock:
    """The counts of one block of routed load. ``cpu_s`` is by node."""

    counts: Counts
    duration_s: float
    cpu_s: dict[str, float]
    generator_cpu_s: float

    @property
    def count(self) -> int:
        """The number of requests that succeeded, and at least 1."""
        return len(self.counts.latencies_s)


class ShardedNodes(DkvNodes):
    """A dkv cluster with several groups. Its methods raise HarnessError."""

    _is_sharded = False

    async def start(self) -> None:
        await super().start()
        self._is_sharded = self.system.layout != ONE_GROUP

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
        """Wait until two reads in a row show the same settled table, with a leader for each group."""
        deadline, last = time.monotonic() + SETTLE_S, None
        while time.monotonic() < deadline:
            table = await self.ask(Client.shards)
            groups = table["groups"] if table["version"] and table["settled"] else None
            if groups and groups == last and all(group["leader"] for group in groups):
                return table
            last = groups
            await asyncio.sleep(POLL_S)
        raise Undecided(
            f"{self.name} has not settled within {SETTLE_S:g} s; its logs are in {self.system.run_dir.path}"
        )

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
            raise Undecided(f"{self.name} did not answer on all connections of {clients} clients in time") from None
        following = asyncio.create_task(self._follow(generator))
        try:
            await asyncio.sleep(WARM_S)
            yield generator
        finally:
            following.cancel()
            await generator.stop()

    async def _follow(self, generator: RoutedLoad) -> None:
        """Keep the generator's leaders current. Redirects are not enough, since the home group's leader relays
        instead."""
        while self._is_sharded:
            await asyncio.sleep(POLL_S)
            with suppress(HarnessError):  # The generator counts the failures of a cluster that does not answer.
                table = await self.ask(Client.shards)
                if all(group["leader"] for group in table["groups"]):
                    generator.leaders = _leaders(table)

    def cpu_s(self) -> dict[str, float]:
        """Each node's processor time, without children: searching for those would delay the generator by
        milliseconds."""
        try:
            return {name: machine.own_cpu_s(pid) for name, pid in self.pids().items()}
        except OSError as error:
            raise HarnessError(f"a node of {self.name} has ended; its log is in {self.system.run_dir.path}") from error

    async def measure(self, generator: RoutedLoad, meanwhile: Awaitable[object], *, ends: bool = True) -> RoutedBlock:
        """Count until ``meanwhile`` is done. If the load ``ends`` then, no slow request is left out.

        Otherwise every client is busy from the first moment to the last, which a rate needs where requests take long.
        """
        before_s, own_s, began_s = self.cpu_s(), time.process_time(), time.monotonic()
        counts = generator.counts = Counts(failures=generator.counts.failures)
        await meanwhile
        if ends:
            await generator.stop()
        else:
            generator.counts = Counts(failures=counts.failures)
        duration_s, own_s = time.monotonic() - began_s, time.process_time() - own_s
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
    """Most minus fewest: of slots in a group, and of replicas and leaderships at a node."""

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
    """The slots that have moved. They are found by their epochs, so that a slot counts even if it came back."""
    return [slot for slot, epoch in enumerate(before["epochs"]) if after["epochs"][slot] != epoch]


def moves(before: Table, after: Table, newcomer: str) -> dict[str, int]:
    """How many replicas and leaderships the newcomer has taken, and how much else has moved."""
    replicas = [name for _, name in _replicas(after) - _replicas(before)]
    leaderships = [name for _, name in _leaderships(after) - _leaderships(before)]
    others = sum(name != newcomer for name in replicas + leaderships) + len(moved_slots(before, after))
    return {"replicas": replicas.count(newcomer), "leaderships": leaderships.count(newcomer), "others": others}
