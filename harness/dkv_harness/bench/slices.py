"""``bench --matrix builds``: compares builds of dkv by alternating short periods of load (*slices*) between them.

A machine's speed varies over seconds, but is nearly the same in two consecutive slices of 0.2 s. The clusters that are
waiting for their slice are not paused, because resuming one takes longer than a slice.

Two clusters of the same build can differ by a few per cent for as long as they run. So each round starts new clusters,
and gives one sample for each build and workload. Confidence intervals are computed over the rounds, and never over the
slices.
"""

import asyncio
import os
import random
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass

from dkv_harness.bench import (
    build_comparison,
    closed_loop,
    fairness,
    matrix,
    process_usage,
    run,
    traffic,
)
from dkv_harness.bench.contenders import Leader
from dkv_harness.bench.generator_process import LoadResult
from dkv_harness.bench.http_contender import HttpContender
from dkv_harness.bench.run import BlockResult, Taken, Unreliable
from dkv_harness.bench.runner import Runner, in_turn
from dkv_harness.bench.wires.http1 import Http1Wire
from dkv_harness.results import recording, statistics
from dkv_harness.results.changes import Change
from dkv_harness.results.measurements import Cell
from dkv_harness.results.wording import OURS

QUESTION = "Is this dkv slower than another build?"
METHOD = "new clusters in each round; slices of 0.2 s in turn, without the turns with the least and greatest ratios"
SLICE_S = 0.2
SAMPLE_S = 2.0
"""The default of ``--seconds``: the total duration of load on each build, per workload and round."""
TRIMMED_SHARE = 0.2
"""The fraction of *turns* that is discarded as outliers at each end, after sorting by the ratio between the builds.

A turn is one short period of load on each build. A brief disturbance of the machine hits only one build in a turn, and
so distorts that turn's ratio.
"""
AROUND_S = 0.3
START_S = 4.0
"""The approximate time to start and stop a cluster, for estimating a run's duration.

AROUND_S, likewise, is the approximate time that each workload takes in addition to its load.
"""
RUN_S_MAX = 270.0
"""The time limit for adding rounds while the results are too noisy for a verdict.

A round is added only if it should end by this time, which keeps a run well within five minutes.
"""
ATTEMPTS = 2

Slices = Mapping[str, Sequence[LoadResult]]
"""For each build, the results of its short slices of load in one workload and round.

The slices with the same index ran back to back, and form a *turn*.
"""


def round_s(cells: int, builds: int, sample_s: float) -> float:
    """Estimate how long one round takes."""
    return builds * (START_S + cells * (sample_s + SLICE_S + AROUND_S))


def usual_turns(slices: Slices) -> list[int]:
    """Return the indexes of the turns to keep, where a *turn* is one slice of load on each build.

    The turns in which this build of dkv did best and worst relative to the other builds are left out.
    """

    def ratio(turn: int) -> float:
        rates = {build: each[turn].completed / each[turn].duration_s for build, each in slices.items()}
        return statistics.ratio(rates[OURS], sum(rates.values()))

    turns = sorted(range(len(slices[OURS])), key=ratio)
    trimmed = int(TRIMMED_SHARE * len(turns))
    return turns[trimmed : len(turns) - trimmed]


def joined(slices: Sequence[LoadResult]) -> LoadResult:
    """Add up the results of several short periods of load (*slices*) into one result."""
    latencies = Counter[int]()
    for each in slices:
        latencies.update(each.latencies)
    return LoadResult(
        duration_s=sum(each.duration_s for each in slices),
        completed=sum(each.completed for each in slices),
        failed=sum(each.failed for each in slices),
        replies=sum(each.replies for each in slices),
        cpu_s=sum(each.cpu_s for each in slices),
        latencies=latencies,
    )


def _complete_rounds(taken: Collection[Taken], builds: Sequence[str], cell: Cell) -> int:
    """Return the number of rounds in which all builds have a sample of the cell."""
    numbers = {number for _, _, number in taken}
    return sum(all((build, cell, number) in taken for build in builds) for number in numbers)


@dataclass(frozen=True, slots=True)
class SlicedRun:
    """Compares builds of dkv in the workloads ``cells``, with ``sample_s`` of load for each build.

    With a ``tolerance``, it may add rounds while the results are too noisy for a verdict.
    """

    cells: Sequence[Cell]
    sample_s: float
    tolerance: float | None = None

    async def measure(self, runner: Runner, builds: Sequence[str], rounds: int) -> None:
        """Measure the rounds that the run still lacks. Raises HarnessError."""
        number = max((number for _, cell, number in runner.files.taken if cell in self.cells), default=0)
        began_s = runner.elapsed_s
        complete = {cell: _complete_rounds(runner.files.taken, builds, cell) for cell in self.cells}
        for done in range(min(complete.values()), rounds):
            began_s = runner.elapsed_s
            cells = [cell for cell in self.cells if complete[cell] <= done]
            left_s = (rounds - done) * round_s(len(cells), len(builds), self.sample_s)
            number += 1
            runner.progress.begin(f"round {done + 1} of {rounds}", left_s)
            await self._round(runner, builds, cells, number)
        while cells := self._open_cells(runner):
            last_round_s = runner.elapsed_s - began_s
            began_s = runner.elapsed_s
            if began_s + last_round_s > RUN_S_MAX:
                break
            number += 1
            runner.progress.say(
                f"adding round {number}, since {len(cells)} of the results are still too noisy for a verdict"
            )
            await self._round(runner, builds, cells, number)
        self._check_measured(runner)

    def _check_measured(self, runner: Runner) -> None:
        """Raise Unreliable if some workload has no sample.

        Otherwise that workload would silently be missing from the comparison, and a regression in it would go
        unnoticed.
        """
        measured = {sample.cell for sample in recording.read(runner.files.path).samples}
        if lost := [matrix.name(cell) for cell in self.cells if cell not in measured]:
            raise Unreliable(f"no round could measure {', '.join(lost)}, so the comparison is incomplete")

    def _open_cells(self, runner: Runner) -> list[Cell]:
        if self.tolerance is None:
            return []
        rows = build_comparison.rows(recording.read(runner.files.path), self.tolerance)
        if any(row.verdict is Change.SLOWER for row in rows):
            return []
        return [cell for cell in self.cells if any(row.is_open and row.cell == cell for row in rows)]

    async def _round(self, runner: Runner, builds: Sequence[str], cells: Sequence[Cell], number: int) -> None:
        async with AsyncExitStack() as stack:
            clusters = []
            for build in in_turn(builds, number):
                cluster = await stack.enter_async_context(runner.up(build, cells[0].nodes, "builds"))
                assert isinstance(cluster, HttpContender), f"{build} is no build of dkv"
                await cluster.fill(cells[0].keys, traffic.Values(cells[0].value_bytes, random.Random(runner.seed)))
                clusters.append(cluster)
            for cell in cells:
                what = f"{matrix.name(cell)}, round {number}"
                for _ in range(ATTEMPTS):
                    flaw = await self._cell(runner, clusters, cell, number)
                    if not flaw:
                        break
                    runner.remark(f"{what}: {flaw}, so these samples were discarded")

    async def _cell(self, runner: Runner, clusters: Sequence[HttpContender], cell: Cell, number: int) -> str:
        """Measure one workload on all builds, and record the samples. Return "", or why the results cannot be used."""
        load = traffic.generate(cell, clusters[0].dialect, random.Random(f"{runner.seed} {number}"))
        started_s = runner.elapsed_s
        load_average = os.getloadavg()[0]
        before = {cluster.name: await _Reading.of(cluster, cell) for cluster in clusters}
        for cluster in clusters:
            await cluster.check_accepted(before[cluster.name].targets, load)
        every = await self._slices({build: reading.targets for build, reading in before.items()}, cell, load)
        after = {cluster.name: await _Reading.of(cluster, cell) for cluster in clusters}
        totals = {build: joined(slices) for build, slices in every.items()}
        for build, total in totals.items():
            if flaw := after[build].flaw_since(before[build], total):
                return f"{build}: {flaw}"
        measured = {build: slices[1:] for build, slices in every.items()}  # The first turn is the warm-up.
        turns = usual_turns(measured)
        for cluster in clusters:
            build = cluster.name
            kept = joined([measured[build][turn] for turn in turns])
            total = totals[build]
            if total.failed > kept.failed:
                runner.remark(f"{run.described(build, cell, number)}: {total.failed:,} requests failed")
            used = process_usage.cores(before[build].cpu_s, after[build].cpu_s, total.duration_s)
            served = after[build].served_since(before[build])
            if served is not None:
                served -= total.replies - kept.replies
            block = BlockResult(kept, used, load_average, cell.connections, served)
            runner.sample(run.sample(cluster, cell, number, started_s, block))
        return ""

    async def _slices(self, targets: Mapping[str, list[str]], cell: Cell, load: traffic.Traffic) -> Slices:
        turns = 1 + round(self.sample_s / SLICE_S)
        order = [build for turn in range(turns) for build in in_turn([*targets], turn)]
        results = await closed_loop.load_in_turn(
            Http1Wire, [targets[build] for build in order], cell.connections, load, SLICE_S
        )
        slices: dict[str, list[LoadResult]] = {build: [] for build in targets}
        for build, result in zip(order, results, strict=True):
            slices[build].append(result)
        return slices


@dataclass(frozen=True, slots=True)
class _Reading:
    """A cluster's leader and counters, as read before or after the load of one workload."""

    leader: Leader
    targets: list[str]
    served: int | None
    cpu_s: dict[str, float]

    @classmethod
    async def of(cls, cluster: HttpContender, cell: Cell) -> _Reading:
        leader = await cluster.wait_settled(at_once=True)
        targets = cluster.targets(cell, leader)
        cpu_s = await asyncio.to_thread(process_usage.cpu_s, cluster.pids())
        return cls(leader, targets, await cluster.served(targets), cpu_s)

    def served_since(self, before: _Reading) -> int | None:
        return None if self.served is None or before.served is None else self.served - before.served

    def flaw_since(self, before: _Reading, counted: LoadResult) -> str:
        if self.leader != before.leader:
            return f"the leadership moved from {before.leader.name} to {self.leader.name}"
        served = self.served_since(before)
        return "" if served is None else fairness.disagreement(served, counted.replies, 2 * counted.failed)
