"""``MatrixRun`` measures a list of workloads (a *matrix*) on several systems, for ``bench.commands``.

A *cell* is one workload configuration, a *contender* is a running cluster of one system, and a *block* is one
uninterrupted period of load on one contender.

Each cell is measured in rounds. In a round, every system gets one block, and the order of the systems rotates from
round to round. Systems are compared within each round, so a temporary disturbance of the machine affects them alike.
Round 0 is an unrecorded warm-up, in which each system's fastest number of connections is found.

For each block, the paused cluster is resumed, put under load once it has a stable leader, and paused again. The block
is repeated if the leader changed, if the servers' request counter disagrees with the load generator's, or if the
machine stalled.
"""

import asyncio
import os
import random
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import msgspec

from dkv_harness.bench import fairness, matrix, process_usage, traffic
from dkv_harness.bench.contenders import Contender, Leader, Unmeasurable
from dkv_harness.bench.generator_process import LoadResult
from dkv_harness.bench.process_usage import Cores
from dkv_harness.bench.runner import Runner, in_turn
from dkv_harness.errors import HarnessError
from dkv_harness.results.measurements import Cell, Loop, Sample
from dkv_harness.results.statistics import US_PER_MS, histogram

PERCENTILES = (50, 90, 99, 99.9, 100)
BESIDE_MARGIN_S = 0.3
"""How much earlier a background load begins than the measured load, and how much later it ends.

The margin is needed because the two load generators take different times to start.
"""


@dataclass(frozen=True, slots=True)
class BlockResult:
    """The result of one period of load: the generator's counts, the nodes' CPU use, and the load average before it."""

    counted: LoadResult
    used: Cores
    load_average: float
    connections: int
    served: int | None = None
    """The number of replies by the servers' own counter; None if the system has none."""
    beside: LoadResult = field(default_factory=LoadResult)
    """The counts of the background load that ran at the same time, if there was one."""

    @property
    def rate_per_s(self) -> float:
        return self.counted.completed / self.counted.duration_s


async def measure(
    contender: Contender, leader: Leader, cell: Cell, rng: random.Random, duration_s: float, connections: int = 0
) -> BlockResult:
    """Run one period of load on a cluster that has a stable leader and preloaded keys. Raises HarnessError.

    If ``connections`` is 0, each request in flight gets its own connection.
    """
    load = traffic.generate(cell, contender.dialect, rng)
    connections = connections or cell.connections
    pids = contender.pids()
    load_average = os.getloadavg()[0]
    before = await asyncio.to_thread(process_usage.cpu_s, pids)
    counted = await contender.load(cell, load, contender.targets(cell, leader), duration_s, connections)
    after = await asyncio.to_thread(process_usage.cpu_s, pids)
    counted = msgspec.structs.replace(counted, completed=round(counted.completed * load.counted_share))
    return BlockResult(counted, process_usage.cores(before, after, counted.duration_s), load_average, connections)


async def _measure_beside(
    other: Cell,
    contender: Contender,
    leader: Leader,
    cell: Cell,
    rng: random.Random,
    duration_s: float,
    connections: int,
) -> BlockResult:
    """Measure the workload ``cell`` like ``measure``, while a second load generator runs the workload ``other``."""
    try:
        async with asyncio.TaskGroup() as group:
            beside = group.create_task(measure(contender, leader, other, rng, duration_s + 2 * BESIDE_MARGIN_S))
            await asyncio.sleep(BESIDE_MARGIN_S)
            measured = await measure(contender, leader, cell, rng, duration_s, connections)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return replace(measured, beside=beside.result().counted)


def sample(contender: Contender, cell: Cell, number: int, started_s: float, measured: BlockResult) -> Sample:
    """Convert the result of one period of load in round ``number`` to the ``Sample`` that is stored."""
    counted = measured.counted
    used = measured.used
    latencies = histogram(counted.latencies)
    p50, p90, p99, p999, most = (latencies.get_value_at_percentile(place) / US_PER_MS for place in PERCENTILES)
    return Sample(
        system=contender.name,
        cell=cell,
        round=number,
        started_s=started_s,
        duration_s=counted.duration_s,
        generator=contender.generator(cell, measured.connections),
        completed=counted.completed,
        failed=counted.failed,
        p50_ms=p50,
        p90_ms=p90,
        p99_ms=p99,
        p999_ms=p999,
        max_ms=most,
        generator_cores=round(counted.cpu_s / counted.duration_s, 3),
        server_cores=round(used.servers, 3),
        busiest_cores=round(used.busiest, 3),
        load_average=round(measured.load_average, 2),
        histogram=latencies.encode().decode("ascii") if counted.latencies else "",
        connections=measured.connections,
        served=measured.served,
    )


WARM_UP = 0
WARM_UP_S_MAX = 2.0
"""The maximum warm-up time for one workload, which is enough to open connections and fill caches."""
WITH_JIT = frozenset({"zookeeper"})
JIT_FIRST_S = 40.0
JIT_LATER_S = 6.0
"""The warm-up time of a system on a JVM before each new kind of operation.

JIT_FIRST_S applies instead before the system's first workload. The warm-up is long because a JVM interprets code until
it has run often enough, and its compilers compete for the cores. ZooKeeper's throughput of sets can still double after
ten seconds of load.
"""
TRIALS = 4
"""About how many different numbers of connections are tried per system. Each trial takes half of the warm-up time.

TRIALS, AROUND_S, START_S, CALIBRATION_S and LOAD_PER_S serve only to estimate a run's duration.
"""
CHOICES = "connections_tried"
"""The key in a run's manifest for the connection trials: the throughput by system, workload and connection count."""
AROUND_S = 0.9
"""The measured overhead of one period of load: resuming, finding the leader, and preparing and evaluating the load."""
START_S = 4.0
"""The measured time to start one system and preload its keys."""
CALIBRATION_S = 1.3
"""The time needed to measure the machine's speed, which is done before each workload."""
LOAD_PER_S = 15_000
"""Keys per second when preloading a cluster, for the slowest system that has batch writes."""


@dataclass(frozen=True, slots=True)
class Block:
    """One planned period of load: one ``system`` under one workload (``cell``) in one ``round``."""

    system: str
    cell: Cell
    round: int

    @property
    def counts(self) -> bool:
        """Whether the block's result is recorded, which is false for a warm-up."""
        return self.round != WARM_UP


@dataclass(frozen=True, slots=True)
class MatrixStage:
    """The periods of load (*blocks*) that are measured on one set of clusters.

    The set has one cluster per system, each with ``nodes`` nodes and ``keys`` keys.
    """

    nodes: int
    keys: int
    systems: tuple[str, ...]
    blocks: tuple[Block, ...]


Taken = tuple[str, Cell, int]
"""Identifies a sample that is already recorded, by its system, its workload and its round."""


def stages(
    cells: Sequence[Cell], systems: Sequence[str], rounds: int, is_able: Callable[[str, Cell], bool]
) -> tuple[MatrixStage, ...]:
    """Plan the whole run as *stages*, one for each combination of cluster size and key count.

    A stage leaves out the systems that support none of its workloads.
    """
    shapes = list(dict.fromkeys((cell.nodes, cell.keys) for cell in cells))
    found = []
    for nodes, keys in shapes:
        here = [cell for cell in cells if (cell.nodes, cell.keys) == (nodes, keys)]
        blocks = tuple(block for cell in here for block in _blocks(cell, systems, rounds, is_able))
        taking_part = tuple(system for system in systems if any(block.system == system for block in blocks))
        found.append(MatrixStage(nodes, keys, taking_part, blocks))
    return tuple(found)


def remaining(stages: Iterable[MatrixStage], taken: Collection[Taken]) -> tuple[MatrixStage, ...]:
    """Return the part of the plan ``stages`` that is still to be measured, given the recorded samples ``taken``.

    Systems are compared within a round. So if a round is incomplete, it is measured again for all systems, under a new
    round number.
    """
    found = []
    for stage in stages:
        blocks = tuple(
            block
            for cell in dict.fromkeys(block.cell for block in stage.blocks)
            for block in _remaining_of_cell([block for block in stage.blocks if block.cell == cell], taken)
        )
        systems = tuple(system for system in stage.systems if any(block.system == system for block in blocks))
        if blocks:
            found.append(MatrixStage(stage.nodes, stage.keys, systems, blocks))
    return tuple(found)


def _remaining_of_cell(blocks: Sequence[Block], taken: Collection[Taken]) -> Iterable[Block]:
    """Yield the periods of load (*blocks*) that are still to be measured for one workload, preceded by a new
    warm-up.
    """
    cell = blocks[0].cell
    systems = [block.system for block in blocks if block.round == WARM_UP]
    there = {number for _, known, number in taken if known == cell}
    whole = [number for number in there if all((system, cell, number) in taken for system in systems)]
    missing = max(block.round for block in blocks) - len(whole)
    if missing > 0:
        first = max(there, default=WARM_UP) + 1
        yield from _blocks_in_turn(cell, systems, (WARM_UP, *range(first, first + missing)))


def _blocks(cell: Cell, systems: Sequence[str], rounds: int, is_able: Callable[[str, Cell], bool]) -> Iterable[Block]:
    return _blocks_in_turn(cell, [system for system in systems if is_able(system, cell)], range(rounds + 1))


def _blocks_in_turn(cell: Cell, systems: Sequence[str], rounds: Iterable[int]) -> Iterable[Block]:
    for number in rounds:
        yield from (Block(system, cell, number) for system in in_turn(systems, number))


def block_s(block: Block, seconds: float) -> float:
    """Return the duration of a planned period of load. The longer warm-up of a JVM is handled by ``load_of``."""
    return seconds if block.counts else min(seconds, WARM_UP_S_MAX)


def load_of(block: Block, seconds: float, *, is_first: bool) -> tuple[Cell, float]:
    """Return the workload to run for a planned period of load, and for how many seconds.

    The warm-up of a system on a JVM is longer, and has more requests in flight. ``is_first`` is true for a system's
    first period of load since it was started.
    """
    if block.counts or block.system not in WITH_JIT:
        return block.cell, block_s(block, seconds)
    busy = msgspec.structs.replace(block.cell, connections=max(block.cell.connections, matrix.BUSY))
    return busy, JIT_FIRST_S if is_first else JIT_LATER_S


def estimate_s(stages: Iterable[MatrixStage], seconds: float) -> float:
    """Estimate how many seconds these stages of a run take, if each measured period of load lasts ``seconds``."""
    total = 0.0
    for stage in stages:
        total += len(stage.systems) * (START_S + stage.keys / LOAD_PER_S)
        operations = {_operation(block) for block in stage.blocks if block.system in WITH_JIT}
        total += JIT_FIRST_S + JIT_LATER_S * (len(operations) - 1) if operations else 0.0
        total += blocks_s(stage.blocks, seconds) + CALIBRATION_S * len({block.cell for block in stage.blocks})
    return total


def blocks_s(blocks: Iterable[Block], seconds: float) -> float:
    """Estimate how many seconds these blocks take, including their overhead."""
    return sum(block_s(block, seconds) * (1 if block.counts else TRIALS / 2) + AROUND_S for block in blocks)


def _operation(block: Block) -> tuple[str, str, str, str]:
    """Return a key that is equal for periods of load that exercise the same server code, and so need only one
    warm-up.
    """
    return block.system, matrix.kind(block.cell.operation), block.cell.level, block.cell.target


ATTEMPTS = 5
"""How many times a period of load is attempted before its measurement is given up."""
BUSY_GENERATOR = 0.9
"""If the load generator uses more than this fraction of its one core, it may be what limits the throughput."""


class Unreliable(HarnessError):
    """A measurement is missing because the results of all its attempts had to be discarded."""


async def load_settled(
    runner: Runner,
    contender: Contender,
    cell: Cell,
    number: int,
    seconds: float,
    connections: int = 0,
    *,
    beside: Cell | None = None,
) -> tuple[BlockResult, float]:
    """Resume the cluster, measure one period of load, and pause it again. Return the result and its start time.

    The measurement is retried if the leader changed, or if the servers' count of replies disagrees with the load
    generator's. ``number`` is the round, which seeds the requests. ``beside`` is a background load for the same nodes.

    Raises Unreliable after ATTEMPTS tries, Unmeasurable if the load is refused, and HarnessError for other failures.
    """
    run_block: Callable[..., Awaitable[BlockResult]] = measure
    if beside is not None:
        run_block = partial(_measure_beside, beside)

    async def once() -> tuple[BlockResult, float, str]:
        leader = await contender.resume_all()
        targets = contender.targets(cell, leader)
        started_s = runner.elapsed_s
        before = await contender.served(targets)
        measured = await run_block(contender, leader, cell, _rng_for(runner, cell, number), seconds, connections)
        now = await contender.served(targets)
        after = await contender.wait_settled(at_once=True)
        await contender.pause_all()
        if after != leader:
            terms = f"term {leader.term} to {after.term}"
            return measured, started_s, f"the leadership moved from {leader.name} to {after.name} ({terms})"
        if before is None or now is None:
            return measured, started_s, ""
        replies = measured.counted.replies + measured.beside.replies
        failed = measured.counted.failed + measured.beside.failed
        # The tolerance for the servers' counter. ZooKeeper counts packets: up to two per failed request, and one for
        # closing each connection.
        unsure = 2 * failed + measured.connections
        flaw = fairness.disagreement(now - before, replies, unsure, may_relay=len(targets) > 1)
        return replace(measured, served=now - before), started_s, flaw

    what = described(contender.name, cell, number)
    for _ in range(ATTEMPTS):
        measured, started_s, flaw = await runner.retry_after_stalls(what, once)
        if not flaw:
            return measured, started_s
        runner.remark(f"{what}: {flaw}, so the sample was discarded")
    raise Unreliable(f"{what}: this measurement is left out, since {ATTEMPTS} samples in a row were discarded")


def _rng_for(runner: Runner, cell: Cell, number: int) -> random.Random:
    return random.Random(f"{runner.seed} {matrix.name(cell)} {number}")


async def choose_connections(runner: Runner, contender: Contender, leader: Leader, cell: Cell, trial_s: float) -> int:
    """Run the workload with each candidate number of connections for ``trial_s``, and return the fastest number.

    The cluster must be running and have a stable leader.
    """
    targets = contender.targets(cell, leader)
    load = traffic.generate(cell, contender.dialect, _rng_for(runner, cell, -1))
    counts = fairness.candidates(cell.connections, contender.connection_counts, len(targets))
    rates_per_s = {}
    for count in counts if cell.loop is Loop.CLOSED else (cell.connections,):
        counted = await contender.load(cell, load, targets, trial_s, count)
        rates_per_s[count] = round(counted.completed / counted.duration_s)
        if fairness.is_past_best(rates_per_s):
            break
    tried = ", ".join(f"{rate}/s on {count}" for count, rate in rates_per_s.items())
    runner.files.add(CHOICES, f"{contender.name}: {matrix.name(cell)}: {tried}")
    return fairness.best(rates_per_s)


class MatrixRun:
    """Measures the stages of a benchmark matrix, in periods of load that last ``seconds``.

    ``calibrate`` measures the machine's speed. It is called before each workload, while all clusters are paused.
    """

    def __init__(
        self, runner: Runner, stages: Sequence[MatrixStage], seconds: float, calibrate: Callable[[], Awaitable[None]]
    ) -> None:
        self._runner = runner
        self._stages = stages
        self._seconds = seconds
        self._calibrate = calibrate
        self._value_bytes: dict[str, int] = {}
        """For each system, the size of the values that its keys have now."""
        self._unmeasurable: set[tuple[str, Cell]] = set()
        self._connections: dict[tuple[str, Cell], int] = {}
        self._warm: set[tuple[str, str, str, str]] = set()

    async def run(self) -> None:
        """Measure one stage after the other. A stage that fails does not end the run."""
        for number, stage in enumerate(self._stages):
            later_s = estimate_s(self._stages[number + 1 :], self._seconds)
            self._value_bytes.clear()
            self._warm.clear()
            async with self._runner.part(f"{stage.nodes} nodes, {stage.keys:,} keys"):
                await self._stage(stage, later_s)

    async def _stage(self, stage: MatrixStage, later_s: float) -> None:
        async with self._runner.all_up(stage.systems, stage.nodes, f"{stage.keys}-keys") as contenders:
            cell: Cell | None = None
            for place, block in enumerate(stage.blocks):
                if block.cell != cell:
                    cell = block.cell
                    await self._runner.retry_after_stalls("a measure of the machine", self._calibrate)
                left_s = blocks_s(stage.blocks[place:], self._seconds) + later_s
                if (block.system, block.cell) not in self._unmeasurable:
                    self._runner.progress.begin(_described(block), left_s)
                    await self._block(contenders[block.system], block)

    async def _block(self, contender: Contender, block: Block) -> None:
        place = block.system, block.cell
        try:
            if block.counts:
                settled = load_settled(
                    self._runner, contender, block.cell, block.round, self._seconds, self._connections[place]
                )
                self._keep(contender, block, *await settled)
            else:
                warming = partial(self._warm_up, contender, block)
                self._connections[place] = await self._runner.retry_after_stalls(_described(block), warming)
        except Unmeasurable as refusal:
            self._runner.remark(f"{_described(block)}: left out: {refusal}")
            self._unmeasurable.add(place)
            await contender.pause_all()
        except Unreliable as error:
            self._runner.remark(str(error))

    async def _warm_up(self, contender: Contender, block: Block) -> int:
        """Warm up a cluster for a workload, and return the number of connections with which it is fastest.

        If the cluster has run this kind of operation before, the separate warm-up is skipped, and only the connection
        trials run.
        """
        cell, seconds = load_of(block, self._seconds, is_first=contender.name not in self._value_bytes)
        await contender.resume_all()
        await self._fill(contender, block.cell)
        leader = await contender.wait_settled(at_once=True)
        if _operation(block) not in self._warm:
            connections = fairness.candidates(cell.connections, contender.connection_counts, 1)[0]
            await measure(contender, leader, cell, _rng_for(self._runner, cell, WARM_UP), seconds, connections)
            self._warm.add(_operation(block))
        trial_s = block_s(block, self._seconds) / 2
        connections = await choose_connections(self._runner, contender, leader, block.cell, trial_s)
        await contender.pause_all()
        return connections

    async def _fill(self, contender: Contender, cell: Cell) -> None:
        """Preload the keys, unless they already have values of the cell's size."""
        if self._value_bytes.get(contender.name) != cell.value_bytes:
            if cell.keys > matrix.KEYS:
                self._runner.progress.say(f"loading {cell.keys:,} keys into {contender.name}")
            rng = random.Random(f"{self._runner.seed} fill {cell.value_bytes}")
            await contender.fill(cell.keys, traffic.Values(cell.value_bytes, rng))
            self._value_bytes[contender.name] = cell.value_bytes

    def _keep(self, contender: Contender, block: Block, measured: BlockResult, started_s: float) -> None:
        taken = sample(contender, block.cell, block.round, started_s, measured)
        self._runner.sample(taken)
        if taken.generator_cores > BUSY_GENERATOR:
            self._runner.remark(
                f"{_described(block)}: the generator used {taken.generator_cores:.2f} cores: it may limit throughput"
            )
        if measured.counted.late:
            self._runner.remark(f"{_described(block)}: {measured.counted.late}")


def _described(block: Block) -> str:
    return described(block.system, block.cell, block.round)


def described(system: str, cell: Cell, number: int) -> str:
    """Describe a block for messages: ``etcd: set@leader 64c 16B 3n 1000keys, round 2``."""
    return f"{system}: {matrix.name(cell)}, " + (f"round {number}" if number != WARM_UP else "warming up")
