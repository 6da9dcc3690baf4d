"""The verdict on two builds, and the samples that their slices give."""

from random import Random

import msgspec
import pytest
from dkv_harness.bench import build_comparison, slices
from dkv_harness.bench.generator_process import LoadResult
from dkv_harness.bench.run import Unreliable
from dkv_harness.results import recording, statistics
from dkv_harness.results.changes import Change
from dkv_harness.results.measurements import Figure
from dkv_harness.results.recording import Recording

from tests.harness.bench import synthetic
from tests.harness.bench.fake_contenders import Scene

OTHER = "dkv-0.1.0"
CELL = synthetic.set_cell()


def sample(system, number, completed, cell=CELL):
    taken = synthetic.sample(Random(1), "dkv", cell, number, completed=round(completed))
    return msgspec.structs.replace(taken, system=system)


def rows(ratios, tolerance=0.1):
    samples = [sample("dkv", number, 1000 * ratio) for number, ratio in enumerate(ratios)]
    samples += [sample(system, number, 1000) for number in range(len(ratios)) for system in (OTHER, "etcd")]
    return build_comparison.rows(Recording("run", {}, tuple(samples), ()), tolerance)


@pytest.mark.parametrize(
    ("ratios", "verdict", "code", "conclusion"),
    [
        ([0.98, 1.03, 1.0, 0.97, 1.02], Change.SAME, 0, "PASSED: nothing"),
        ([0.98, 0.97, 0.99, 0.98, 0.98], Change.SAME, 0, "PASSED: nothing"),
        ([1.02, 1.03, 1.01, 1.02, 1.02], Change.SAME, 0, "PASSED: nothing"),
        ([0.95, 0.94, 0.96, 0.95, 0.95], Change.SLIGHTLY_SLOWER, 0, "PASSED: nothing"),
        ([1.3, 1.25, 1.28], Change.FASTER, 0, "PASSED: nothing"),
        ([0.8, 1.2, 1.0, 0.9, 1.1], Change.NOISY, 0, "noise could hide"),
        ([0.72, 0.88, 0.8, 0.75, 0.9], Change.SLOWER, 1, "FAILED"),
        ([0, 0, 0], Change.SLOWER, 1, "FAILED"),
        ([0.7, 1.1, 0.8, 0.9, 0.85], Change.MAYBE_WORSE, 2, "UNDECIDED"),
        ([0.5, 0.5], Change.FEW, 2, "UNDECIDED"),
    ],
)
def test_the_ratios_between_two_builds_determine_the_verdict_and_exit_code(ratios, verdict, code, conclusion):
    found = rows(ratios)
    assert ([row.verdict for row in found], build_comparison.exit_code(found)) == ([verdict], code)
    assert conclusion in build_comparison.text(found, 0.1)


def test_a_build_comparison_without_results_exits_with_2():
    assert build_comparison.exit_code([]) == 2


def test_a_build_with_a_longer_failover_time_than_the_baseline_is_judged_slower():
    figures = [
        Figure(system=system, name="failover", round=number, value=value, unit="s")
        for number in range(3)
        for system, value in (("dkv", 1.3), (OTHER, 1))
    ]
    (row,) = build_comparison.rows(Recording("run", {}, (), tuple(figures)), 0.1)
    assert row.verdict is Change.SLOWER


def test_the_confidence_interval_contains_the_true_ratio_in_95_per_cent_of_trials():
    rng = Random(1)
    intervals = [statistics.mean_ratio([rng.lognormvariate(0, 0.1) for _ in range(5)])[1] for _ in range(2000)]
    assert sum(interval.holds(1) for interval in intervals) / 2000 == pytest.approx(0.95, abs=0.015)


def test_outlier_time_slices_are_dropped_for_both_builds():
    def of(*counts):
        return [LoadResult(duration_s=0.2, completed=count, latencies={5: count}) for count in counts]

    measured = {"dkv": of(80, 8, 40, 160, 80), OTHER: of(100, 100, 50, 200, 0)}
    turns = slices.usual_turns(measured)
    assert sorted(turns) == [0, 2, 3]
    assert slices.joined([measured["dkv"][turn] for turn in turns]).latencies == {5: 280}


@pytest.mark.asyncio
@pytest.mark.parametrize(("tolerance", "is_extended"), [(0.1, True), (None, False)])
async def test_extra_rounds_are_run_only_for_workloads_whose_verdict_is_undecided(
    tmp_path, monkeypatch, tolerance, is_extended
):
    steady = synthetic.set_cell(1)

    async def measure_round(self, runner, builds, cells, number):
        for cell in cells:
            noise = 0 if cell == steady else 150 * (-1) ** number
            runner.sample(sample("dkv", number, 1000 + noise, cell))
            runner.sample(sample(OTHER, number, 1000, cell))

    monkeypatch.setattr(slices.SlicedRun, "_round", measure_round)
    scene = Scene(tmp_path)
    await slices.SlicedRun([steady, CELL], 1, tolerance).measure(scene.runner, ("dkv", OTHER), 5)
    found = build_comparison.rows(recording.read(scene.path), 0.1)
    assert found[0].rounds == 5
    assert (found[1].rounds > 5, found[1].is_open) == (is_extended, not is_extended)


@pytest.mark.asyncio
async def test_a_continued_run_measures_only_the_rounds_that_each_workload_lacks(tmp_path, monkeypatch):
    whole, halved, new = (synthetic.set_cell(connections) for connections in (1, 8, 64))
    measured = []

    async def measure_round(self, runner, builds, cells, number):
        measured.append((number, cells))
        for cell in self.cells:
            runner.sample(sample("dkv", number, 1000, cell))

    monkeypatch.setattr(slices.SlicedRun, "_round", measure_round)
    runner = Scene(tmp_path).runner
    taken = {(build, cell, number) for build in ("dkv", OTHER) for cell in (whole, halved) for number in (1, 2)}
    runner.files.taken = taken - {(OTHER, halved, 2)}
    await slices.SlicedRun([whole, halved, new], 1).measure(runner, ("dkv", OTHER), 2)
    assert measured == [(3, [new]), (4, [halved, new])]


@pytest.mark.asyncio
async def test_a_run_fails_if_all_time_slices_of_a_workload_were_discarded(tmp_path, monkeypatch):
    async def measure_round(self, runner, builds, cells, number):
        for build in builds:
            runner.sample(sample(build, number, 1000))

    monkeypatch.setattr(slices.SlicedRun, "_round", measure_round)
    sliced = slices.SlicedRun([synthetic.set_cell(1), CELL], 1, 0.1)
    with pytest.raises(Unreliable, match="no round could measure set@leader 1c"):
        await sliced.measure(Scene(tmp_path).runner, ("dkv", OTHER), 5)
