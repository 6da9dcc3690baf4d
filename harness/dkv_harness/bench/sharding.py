"""Implements ``bench --matrix shards``, which measures the costs and benefits of having several Raft groups.

The benchmark consists of parts (PARTS). Each part starts its own clusters, and records single numbers (*figures*),
whose labels are in the module ``wording``. The module ``commands`` runs the parts in the same way as the choices of
``--figures``. A *block* is one measured period of load.
"""

import asyncio
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from statistics import fmean

from dkv.client import Client
from dkv.slots import SLOTS
from dkv_harness.bench import fairness, routed_work
from dkv_harness.bench.matrix import SHARE
from dkv_harness.bench.run import BUSY_GENERATOR, Unreliable
from dkv_harness.bench.runner import Runner, in_turn
from dkv_harness.bench.systems.sharded_nodes import RoutedBlock, ShardedNodes, moved_slots, moves, unevenness
from dkv_harness.bench.traffic import Values
from dkv_harness.cluster.configuration import layout
from dkv_harness.cluster.supervision.cpu_limits import LIMITER
from dkv_harness.errors import HarnessError
from dkv_harness.generators.routed_load import RoutedLoad, Work
from dkv_harness.report.statistics import percentile
from dkv_harness.results.measurements import CPU_LIMITER
from dkv_harness.results.wording import BEFORE, ONE_GROUP, PER_NODE, SIX_OF_3, SIX_OF_5

SHAPES = {SIX_OF_3: (6, 3), SIX_OF_5: (6, 5)}
"""The layout of each benchmarked configuration that has a fixed one: (Raft groups, replicas per group)."""
PER_NODE_LAYOUT = layout.Layout(layout.PER_NODE, replicas=3)
QUESTION = "What do several Raft groups cost and bring, beside one?"
BLOCK_S = 3
"""The default duration of one measured period of load (``--seconds``)."""
NODES = 5
FEW_CLIENTS = 8
CLIENTS = 64
MANY_CLIENTS = 256
MOVED = range(0, SLOTS, 4)
ZIPF = 1.2
"""The Zipf exponent of the skewed load in the measurement ``hot``.

With this exponent the hottest key gets a fifth of all sets, which is one node's fair share in a cluster of five.
"""
BALANCING_BLOCKS = 11
"""How long the cluster may balance itself under load before it is measured, as a multiple of ``--seconds``.

By default that is 33 s, in which the cluster checks for hot slots three times.
"""
SIZES = (3, 6, 9)
CLIENTS_PER_NODE = 64
LIMITED_WARM_S = 0.5
"""The warm-up time in the measurement ``growth``, between limiting the nodes' CPU and starting to measure.

It lets the request queues fill up. With the CPU limit, a set takes up to 0.2 s.
"""
BUSIEST_MIN = 0.9
"""A sample of ``growth`` counts only if the busiest node used at least this fraction of its CPU quota (SHARE).

Otherwise the throughput was limited by something else: the load generator, the disk or other programs.
"""
ATTEMPTS = 3
"""How many times a period of load is attempted before its measurement is given up."""


def percentile_ms(latencies_s: Iterable[float], percent: int) -> float:
    return 1e3 * percentile(sorted(latencies_s), percent / 100)


def shares_used(block: RoutedBlock) -> list[float]:
    """Return the fraction of its CPU quota (SHARE of a core) that each node used in the block."""
    return [used_s / block.duration_s / SHARE for used_s in block.cpu_s.values()]


class ShardingBenchmark:
    """Measures the parts of ``bench --matrix shards``. All parts raise HarnessError.

    ``block_s`` is the duration of one period of load.
    """

    def __init__(self, runner: Runner, systems: Sequence[str], rounds: int, block_s: float) -> None:
        self._runner = runner
        self._systems = systems
        self._block_s = block_s
        self._rounds = range(1, rounds + 1)
        self._sets = routed_work.sets(random.Random(runner.seed))

    async def costs(self) -> None:
        """Measure sets and batches on each cluster in turn, while the others are paused."""
        batches = routed_work.batches(random.Random(self._runner.seed))
        async with self._all_up(
            [(system, NODES) for system in self._systems if system != PER_NODE], "costs"
        ) as clusters:
            for number in self._rounds:
                for nodes in in_turn(clusters, number):
                    await nodes.resume_all()
                    await self._costs_of_sets(nodes, number, CLIENTS, self._block_s)
                    if nodes.name != BEFORE:
                        await self._costs_of_sets(nodes, number, MANY_CLIENTS, self._block_s / 2)
                        block = await self._block(nodes, batches, 1, self._block_s / 4)
                        self._note(nodes, "batch", percentile_ms(block.counts.latencies_s, 50), "ms", number)
                    await nodes.pause_all()

    async def _costs_of_sets(self, nodes: ShardedNodes, number: int, clients: int, duration_s: float) -> None:
        block = await self._block(nodes, self._sets, clients, duration_s)
        note = partial(self._note, nodes, number=number)
        note(f"rate-{clients}", block.count / block.duration_s, "sets/s")
        note(f"cpu-{clients}", 1e6 * sum(block.cpu_s.values()) / block.count, "µs")
        note(f"p99-{clients}", percentile_ms(block.counts.latencies_s, 99), "ms")
        note(f"generator-{clients}", block.generator_cpu_s / block.duration_s, "cores")
        if clients == CLIENTS and number == 1:
            self._note_shares(nodes, "uniform", block)

    async def placement(self) -> None:
        """Measure an idle cluster's CPU use, how evenly its replicas are spread, and what moves when a node joins."""
        for system in SHAPES:
            async with self._up(system, "placement") as nodes:
                before = await nodes.wait_placed()
                for what, difference in unevenness(before, nodes.system.nodes).items():
                    self._note(nodes, f"uneven-{what}", difference)
                used_s = sum(nodes.cpu_s().values())
                began_s = time.monotonic()
                await asyncio.sleep(2 * self._block_s)
                cores = (sum(nodes.cpu_s().values()) - used_s) / (time.monotonic() - began_s)
                self._note(nodes, "idle", 100 * cores / NODES, "%")
                await nodes.system.add()
                after = await nodes.wait_placed()
                for what, count in moves(before, after, nodes.system.nodes[-1]).items():
                    self._note(nodes, f"join-{what}", count)
                self._note(nodes, "join-uneven", max(unevenness(after, nodes.system.nodes).values()))

    async def moves(self) -> None:
        """Measure latency under full load, alternately in a steady state and while a quarter of the slots change
        groups.

        A slot is a hash class of keys.
        """
        async with self._up(SIX_OF_3, "moves") as nodes:
            await nodes.balance(is_on=False)
            pauses_s: list[float] = []
            for number in self._rounds:
                usual = await self._block(nodes, self._sets, CLIENTS, self._block_s / 2)
                moving = await self._moving(nodes, self._sets, CLIENTS, pauses_s)
                note = partial(self._note, nodes, number=number)
                note("usual-p99", percentile_ms(usual.counts.latencies_s, 99), "ms")
                note("moving-p99", percentile_ms(moving.counts.latencies_s, 99), "ms")
                note("moving-errors", moving.counts.failures.total())
                note("moving-time", moving.duration_s, "s")
            if pauses_s:
                self._note(nodes, "pause", percentile_ms(pauses_s, 99), "ms")
            # Under full load, a slot's slowest set has also waited for a core, which overstates the slot's pause. So
            # repeat with few clients. They write only to the slots that move, so that some set still hits each pause.
            work = [each for each in self._sets if each[0] in MOVED]
            pauses_s = []
            for _ in self._rounds:
                await self._moving(nodes, work, FEW_CLIENTS, pauses_s)
            if pauses_s:
                self._note(nodes, "pause-few", percentile_ms(pauses_s, 99), "ms")

    async def _moving(self, nodes: ShardedNodes, work: Work, clients: int, pauses_s: list[float]) -> RoutedBlock:
        """Measure the load for as long as it takes to move each slot in MOVED to another Raft group once.

        For each of these slots, the longest latency of a set to it is appended to ``pauses_s``.
        """
        async with nodes.loaded(work, clients) as load:
            block = await nodes.measure(load, _move_slots(nodes))
        self._tell_failures(nodes, f"while slots moved under {clients} clients", block)
        pauses_s += filter(None, (block.counts.longest_s[slot] for slot in MOVED))
        return block

    async def hot(self) -> None:
        """Measure how a skewed load is spread over nodes and groups, before and after the cluster has balanced it."""
        work = routed_work.sets(random.Random(self._runner.seed), ZIPF)
        async with self._up(SIX_OF_3, "hot") as nodes:
            await nodes.balance(is_on=False)
            before = await nodes.wait_placed()
            self._note_shares(nodes, "unbalanced", await self._block(nodes, work, CLIENTS, self._block_s))
            async with nodes.loaded(work, CLIENTS) as load:
                await nodes.balance(is_on=True)
                await asyncio.sleep(BALANCING_BLOCKS * self._block_s)
                block = await nodes.measure(load, asyncio.sleep(self._block_s))
            self._tell_failures(nodes, "while hot slots were balanced", block)
            self._note_shares(nodes, "balanced", block)
            after = await nodes.ask(Client.shards)
            self._note(nodes, "hot-slots", len(moved_slots(before, after)))
            for name, table in (("unbalanced-group", before), ("balanced-group", after)):
                by_group = Counter(table["slots"][slot] for slot, _ in work)
                self._note(nodes, name, 100 * max(by_group.values()) / len(work), "%")

    async def per_node(self) -> None:
        """Measure sets and batches with one group per node, compared with a single group."""
        shapes = [(system, NODES) for system in (PER_NODE, ONE_GROUP, BEFORE) if system in self._systems]
        async with self._all_up(shapes, "per-node") as clusters:
            for number in self._rounds:
                for nodes in in_turn(clusters, number):
                    note = partial(self._note, nodes, number=number)
                    batches = routed_work.batches(random.Random(self._runner.seed), atomic=nodes.name != PER_NODE)
                    await nodes.resume_all()
                    block = await self._block(nodes, self._sets, CLIENTS, self._block_s)
                    note("set-rate", block.count / block.duration_s, "sets/s")
                    note("set-cpu", 1e6 * sum(block.cpu_s.values()) / block.count, "µs")
                    block = await self._block(nodes, batches, 1, self._block_s / 2)
                    note("batch-time", percentile_ms(block.counts.latencies_s, 50), "ms")
                    await nodes.pause_all()

    async def growth(self) -> None:
        """Measure sets per second against the number of nodes, with each node limited to the same share of a core."""
        self._runner.files.note(CPU_LIMITER, LIMITER)
        shapes = [(system, size) for size in SIZES for system in (ONE_GROUP, PER_NODE)]
        shapes += [(BEFORE, SIZES[-1])] if BEFORE in self._systems else []
        async with self._all_up(shapes, "growth") as clusters:
            for number in self._rounds:
                for nodes in in_turn(clusters, number):
                    await nodes.resume_all()
                    await self._limited_round(nodes, number)
                    await nodes.pause_all()

    async def _limited_round(self, nodes: ShardedNodes, number: int) -> None:
        size = len(nodes.system.nodes)

        async def limited(load: RoutedLoad) -> RoutedBlock:
            async with nodes.limited(SHARE):
                await asyncio.sleep(LIMITED_WARM_S)
                return await nodes.measure(load, asyncio.sleep(self._block_s), ends=False)

        def idleness(block: RoutedBlock) -> str:
            busiest = max(shares_used(block))
            return "" if busiest >= BUSIEST_MIN else f"the busiest node used only {busiest:.0%} of its share"

        try:
            block = await self._verified_block(nodes, self._sets, CLIENTS_PER_NODE * size, limited, idleness)
        except Unreliable as error:
            self._runner.remark(str(error))
            return
        self._runner.figure(nodes.name, "shared-rate", number, block.count / block.duration_s, "sets/s", nodes=size)
        self._runner.figure(nodes.name, "shared-use", number, 100 * fmean(shares_used(block)), "%", nodes=size)

    @asynccontextmanager
    async def _all_up(self, shapes: Iterable[tuple[str, int]], what: str) -> AsyncIterator[list[ShardedNodes]]:
        """Start a cluster of each system and size, and pause them all."""
        async with AsyncExitStack() as stack:
            clusters = []
            for system, size in shapes:
                clusters.append(await stack.enter_async_context(self._up(system, what, size)))
                await clusters[-1].pause_all()
            yield clusters

    @asynccontextmanager
    async def _up(self, system: str, what: str, size: int = NODES) -> AsyncIterator[ShardedNodes]:
        self._runner.progress.say(f"starting {size} nodes: {system}")
        async with self._runner.up(system, size, what) as nodes:
            assert isinstance(nodes, ShardedNodes), f"expected ShardedNodes, got {type(nodes).__name__}"
            await nodes.fill(routed_work.KEYS, Values(len(routed_work.VALUE), random.Random(self._runner.seed)))
            if system in SHAPES:
                await nodes.shard(*SHAPES[system])
            yield nodes

    async def _block(self, nodes: ShardedNodes, work: Work, clients: int, duration_s: float) -> RoutedBlock:
        return await self._verified_block(
            nodes, work, clients, lambda load: nodes.measure(load, asyncio.sleep(duration_s))
        )

    async def _verified_block(
        self,
        nodes: ShardedNodes,
        work: Work,
        clients: int,
        measure: Callable[[RoutedLoad], Awaitable[RoutedBlock]],
        flaw_of: Callable[[RoutedBlock], str] = lambda _: "",
    ) -> RoutedBlock:
        """Run ``measure`` under a steady load, and return its result.

        The measurement is retried if the nodes' request counters disagree with the load generator's, or if ``flaw_of``
        returns a reason to reject the result. Raises Unreliable after ATTEMPTS tries.
        """

        async def once() -> tuple[RoutedBlock, str]:
            before = await nodes.served_by_all()
            async with nodes.loaded(work, clients) as load:
                block = await measure(load)
            after = await nodes.served_by_all()
            if before is None or after is None:
                return block, flaw_of(block)
            flaw = fairness.disagreement(after - before, load.replies, block.counts.failures.total(), may_relay=True)
            return block, flaw or flaw_of(block)

        what = f"{nodes.name}, {len(nodes.system.nodes)} nodes"
        for _ in range(ATTEMPTS):
            block, flaw = await self._runner.retry_after_stalls(what, once)
            if not flaw:
                self._tell_failures(nodes, "under steady load", block)
                if (cores := block.generator_cpu_s / block.duration_s) > BUSY_GENERATOR:
                    self._runner.remark(f"{what}: the generator used {cores:.1f} cores: it may limit throughput")
                return block
            self._runner.remark(f"{what}: {flaw}, so the sample was discarded")
        raise Unreliable(f"{what}: a round is left out, since {ATTEMPTS} samples in a row were discarded")

    def _tell_failures(self, nodes: ShardedNodes, when: str, block: RoutedBlock) -> None:
        for code, count in block.counts.failures.items():
            self._runner.remark(
                f"{nodes.name}, {len(nodes.system.nodes)} nodes, {when}: {count} × {code}, {block.count} succeeded"
            )

    def _note_shares(self, nodes: ShardedNodes, load: str, block: RoutedBlock) -> None:
        for name in nodes.system.nodes:
            self._note(nodes, f"{load}-{name}", 100 * block.counts.answered_by[nodes.address(name)] / block.count, "%")

    def _note(self, nodes: ShardedNodes, name: str, value: float, unit: str = "", number: int = 1) -> None:
        self._runner.figure(nodes.name, name, number, value, unit, nodes=NODES)


async def _move_slots(nodes: ShardedNodes) -> None:
    """Move each slot in MOVED to the next group, so that every group both gives and receives slots."""
    after = before = await nodes.ask(Client.shards)
    groups = sorted(set(before["slots"]))
    for source, target in zip(groups, in_turn(groups, 1), strict=True):
        if slots := [slot for slot in MOVED if before["slots"][slot] == source]:
            after = await nodes.ask(partial(Client.move_slots, slots=slots, group=target))
    if (moved := moved_slots(before, after)) != list(MOVED):
        raise HarnessError(f"{len(MOVED)} slots should have moved, but the shard table shows {len(moved)} as moved")


PARTS: Mapping[str, tuple[Callable[[ShardingBenchmark], Awaitable[None]], float, str]] = {
    "costs": (ShardingBenchmark.costs, 3, "sets and batches in one group and in six"),
    "placement": (ShardingBenchmark.placement, 0.6, "idle cost, evenness, a node joins"),
    "moves": (ShardingBenchmark.moves, 0.5, "64 slots move under load"),
    "hot": (ShardingBenchmark.hot, 0.75, "skewed keys before and after balancing"),
    "per-node": (ShardingBenchmark.per_node, 2, "a set and a batch with a group for each node"),
    "growth": (ShardingBenchmark.growth, 5, "sets with 3, 6 and 9 nodes that have equal shares of a core"),
}
"""The parts of ``bench --matrix shards`` by name: each part's method, its usual minutes, and a description."""


async def measure(part: str, block_s: float, runner: Runner, systems: Sequence[str], rounds: int) -> None:
    """Measure one of PARTS. Raises HarnessError."""
    await PARTS[part][0](ShardingBenchmark(runner, systems, rounds, block_s))
