"""The table of what was asked for, and how a run is read against it."""

from __future__ import annotations

import statistics
from random import Random
from typing import Any

import msgspec
import pytest
from dkv_harness.bench import matrix, summary, targets
from dkv_harness.bench.targets import (
    CellRatio,
    FigureValue,
    Metric,
    Series,
    Target,
    TargetOutcome,
    TargetResult,
    judge,
    measured,
)
from dkv_harness.measures import wording
from dkv_harness.measures.measurements import Cell, Figure, Sample
from dkv_harness.measures.recording import Recording

from tests.harness.bench import synthetic

CELL = synthetic.set_cell()
OTHER = synthetic.set_cell(16)


def recording(samples: list[Sample] | None = None, figures: list[Figure] | None = None) -> Recording:
    return Recording("run", {}, tuple(samples or ()), tuple(figures or ()))


def block(system: str, rates: list[float], cell: Cell = CELL, **changes: Any) -> list[Sample]:
    """A round a rate, of one second each."""
    return [
        synthetic.sample(Random(1), system, cell, number, completed=round(rate), duration_s=1.0, **changes)
        for number, rate in enumerate(rates)
    ]


def times(system: str, values: list[float], name: str = "failover", **changes: Any) -> list[Figure]:
    return [
        Figure(system=system, name=name, round=number, value=value, unit="s", **changes)
        for number, value in enumerate(values)
    ]


def read(target: Target, run: Recording) -> TargetResult:
    (result,) = judge(run, Random(1), (target,))
    return result


TWICE = Target("sets", CellRatio((CELL, OTHER), "etcd"), 2.0)


@pytest.mark.parametrize(
    ("ours", "outcome", "remark"),
    [
        ([210.0, 220, 230, 240, 250], TargetOutcome.MET, ""),
        ([180.0, 190, 210, 240, 250], TargetOutcome.MET, "the interval holds the target"),
        ([100.0, 110, 120, 130, 140], TargetOutcome.MISSED, ""),
        ([150.0, 160, 190, 210, 220], TargetOutcome.MISSED, "the interval holds the target"),
        ([300.0, 300], TargetOutcome.MET, "2 rounds only"),
        ([199.0, 201], TargetOutcome.MET, "2 rounds only"),
    ],
)
def test_a_ratio(ours: list[float], outcome: TargetOutcome, remark: str) -> None:
    found = read(TWICE, recording(block("dkv", ours) + block("etcd", [100.0] * 5)))
    assert (found.outcome, found.remark) == (outcome, remark)
    assert found.value == pytest.approx(statistics.median(ours) / 100)


def test_the_first_cell_that_has_both_counts() -> None:
    samples = block("dkv", [100.0] * 5) + block("dkv", [300.0] * 5, OTHER) + block("etcd", [100.0] * 5, OTHER)
    assert read(TWICE, recording(samples)).value == 3.0
    alone = read(TWICE, recording(block("dkv", [100.0] * 5)))
    assert (alone.outcome, alone.detail) == (TargetOutcome.NOT_MEASURED, "100 /s, and no etcd (JSON) beside it")
    assert read(TWICE, recording(block("etcd", [100.0] * 5))).outcome is TargetOutcome.NOT_MEASURED


def test_a_latency_beside_a_peers_is_better_when_it_is_less() -> None:
    target = Target("p99", CellRatio((CELL,), "etcd", Metric.P99), 1.0, at_least=False)
    run = recording(block("dkv", [9.0] * 5, p99_ms=4.0) + block("etcd", [9.0] * 5, p99_ms=8.0))
    found = read(target, run)
    assert (found.outcome, found.value, found.detail) == (
        TargetOutcome.MET,
        0.5,
        "4.00 ms beside 8.00 ms; pair by pair 0.500",
    )


def test_a_system_that_answered_nothing_is_not_the_faster_one() -> None:
    target = Target("p99", CellRatio((CELL,), "etcd", Metric.P99), 1.0, at_least=False)
    run = recording(block("dkv", [0.0] * 5, p99_ms=0.0) + block("etcd", [9.0] * 5, p99_ms=8.0))
    assert read(target, run).outcome is TargetOutcome.MISSED


def test_processor_time_is_that_of_one_operation() -> None:
    target = Target("cost", CellRatio((CELL,), "etcd", Metric.CPU), 0.25, at_least=False)
    run = recording(block("dkv", [400.0] * 5, server_cores=1.0) + block("etcd", [100.0] * 5, server_cores=2.0))
    found = read(target, run)
    assert (found.outcome, found.value, target.wanted) == (TargetOutcome.MET, 0.125, "≤ 0.25 × etcd (JSON)")


def test_many_keys_against_few_of_the_same_round() -> None:
    few = times("dkv", [100.0, 200.0, 300.0, 100.0, 100.0], "rate-by-keys", keys=1_000)
    many = times("dkv", [95.0, 190.0, 285.0, 95.0, 95.0, 9.0], "rate-by-keys", keys=1_000_000)
    target = Target(
        "keys", FigureValue(Series("rate-by-keys", keys=1_000_000), "/s", Series("rate-by-keys", keys=1_000)), 0.9
    )
    found = read(target, recording(figures=few + many))
    assert (found.outcome, found.value) == (TargetOutcome.MET, 0.95)
    assert found.values is not None
    assert found.values.count == 5, "nothing was beside the sixth"
    assert read(target, recording(figures=many)).outcome is TargetOutcome.NOT_MEASURED
    assert read(target, recording(figures=few)).outcome is TargetOutcome.NOT_MEASURED


def test_what_was_not_measured_in_one_part_says_so() -> None:
    target = Target("failover", FigureValue(Series("failover"), "s", Series("failover", "etcd")), 1.0, at_least=False)
    ours = times("dkv", [1.0] * 5, part=2)
    apart = read(target, recording(figures=ours + times("etcd", [2.0] * 5, part=3)))
    assert (apart.parts, apart.remark) == ((2, 3), "not all measured in one part of the run")
    assert read(target, recording(figures=ours + times("etcd", [2.0] * 5, part=2))).remark == ""


def test_figures_without_a_common_round_are_compared_by_their_medians() -> None:
    target = Target("failover", FigureValue(Series("failover"), "s", Series("failover", "etcd")), 1.0, at_least=False)
    later = [msgspec.structs.replace(one, round=one.round + 5) for one in times("etcd", [2.0] * 3)]
    found = read(target, recording(figures=times("dkv", [1.0] * 5) + later))
    assert (found.value, found.detail, found.remark) == (0.5, "1.00 s beside 2.00 s", "3 rounds only")


def test_figures_by_their_median_and_beside_a_peers() -> None:
    run = recording(figures=times("dkv", [0.1, 0.2, 0.3, 0.9, 9.0]) + times("zookeeper", [0.4] * 5))
    assert (
        read(Target("failover", FigureValue(Series("failover"), "s"), 0.4, at_least=False), run).outcome
        is TargetOutcome.MET
    )
    beside = read(
        Target("failover", FigureValue(Series("failover"), "s", Series("failover", "zookeeper")), 1.0, at_least=False),
        run,
    )
    assert beside.outcome is TargetOutcome.MET
    assert beside.value == pytest.approx(0.75)
    assert beside.remark == "the interval holds the target"
    absent = Target("failover", FigureValue(Series("failover"), "s", Series("failover", "etcd")), 1.0, at_least=False)
    assert read(absent, run).outcome is TargetOutcome.NOT_MEASURED


def test_figures_of_another_size_are_not_taken_for_it() -> None:
    target = Target("restart", FigureValue(Series("restart", keys=1_000_000), "s"), 5, at_least=False)
    assert (
        read(target, recording(figures=times("dkv", [1.0], "restart", keys=100_000))).outcome
        is TargetOutcome.NOT_MEASURED
    )
    found = read(target, recording(figures=times("dkv", [6.0], "restart", keys=1_000_000)))
    assert (found.outcome, found.remark) == (TargetOutcome.MISSED, "1 round only")


def test_figures_of_a_cluster_of_another_size_are_not_either() -> None:
    target = Target("start", FigureValue(Series("first-write", nodes=5), "s"), 1.5, at_least=False)
    three, five = times("dkv", [1.0] * 5, "first-write"), times("dkv", [2.0] * 5, "first-write", nodes=5)
    assert read(target, recording(figures=three)).outcome is TargetOutcome.NOT_MEASURED
    assert read(target, recording(figures=three + five)).outcome is TargetOutcome.MISSED


def test_a_single_false_election_is_one_too_many() -> None:
    (target,) = (each for each in targets.TARGETS if "false elections" in each.what)
    for count, outcome in ((0.0, TargetOutcome.MET), (1.0, TargetOutcome.MISSED)):
        run = recording(figures=times("dkv", [0.0, count, 0.0], "false-elections"))
        assert read(target, run).outcome is outcome


def test_an_empty_run_measures_nothing() -> None:
    found = judge(recording(), Random(1))
    assert len(found) == sum(not target.is_of_sharding for target in targets.TARGETS) > 0
    assert {result.outcome for result in found} == {TargetOutcome.NOT_MEASURED}
    assert {measured(result) for result in found} == {wording.NOTHING}


def test_every_figure_that_a_target_asks_for_has_a_name_and_the_same_direction() -> None:
    for target in targets.TARGETS:
        if isinstance(target.measure, FigureValue):
            assert target.measure.series.name in wording.FIGURES
            assert wording.FIGURES[target.measure.series.name].more_is_better is target.at_least


@pytest.mark.parametrize("target", targets.TARGETS, ids=lambda target: f"{target.what} {target.wanted}")
def test_the_full_matrix_has_what_the_targets_ask_for(target: Target) -> None:
    measure = target.measure
    if isinstance(measure, CellRatio):
        assert set(matrix.full()) & set(measure.cells)
        assert measure.peer in wording.SYSTEMS
    elif measure.over:
        assert measure.over.system in (*wording.SYSTEMS, *wording.SHARDING, wording.OTHER_BUILD)


def test_the_quick_matrix_is_what_the_speed_table_asks_for() -> None:
    quick = set(matrix.quick())
    asked = [target.measure for target in targets.TARGETS if isinstance(target.measure, CellRatio)]
    assert [measure for measure in asked if not quick & set(measure.cells)] == []


def test_the_worst_cell_counts_and_none_may_be_missing() -> None:
    target = Target("sets", CellRatio((CELL, OTHER), "etcd", worst=True), 2.0)
    first = block("dkv", [300.0] * 5) + block("etcd", [100.0] * 5)
    found = read(target, recording(first + block("dkv", [150.0] * 5, OTHER) + block("etcd", [100.0] * 5, OTHER)))
    assert (found.outcome, found.value, found.detail) == (TargetOutcome.MISSED, 1.5, "3.00 with 64, 1.50 with 16")
    half = read(target, recording(first))
    assert (half.outcome, half.detail) == (TargetOutcome.NOT_MEASURED, "only 3.00 with 64")


@pytest.mark.parametrize(
    ("name", "ours", "theirs", "row"),
    [
        ("import", 1.9, "dkv-0.5.0", "| ≥ 2 | ≥ 4 | ❌ **missed** |"),
        ("import", 2.0, "dkv-0.5.0", "| ≥ 2 | ≥ 4 | ✅ must met, aim missed |"),
        ("import", 4.0, "dkv-0.5.0", "| ≥ 2 | ≥ 4 | ✅ aim met |"),
        ("set-cpu", 2.0, wording.BEFORE, "| ≤ 2.3 | ≤ 1.5 | ✅ must met, aim missed |"),
        ("batch-time", 3.0, wording.BEFORE, "|  | ≤ 2 | aim missed |"),
    ],
)
def test_must_and_aim_beside_another_build(name: str, ours: float, theirs: str, row: str) -> None:
    system = wording.PER_NODE if theirs == wording.BEFORE else "dkv"
    figures = times(system, [ours] * 5, name, nodes=5) + times(theirs, [1.0] * 5, name, nodes=5)
    run = Recording("run", {"continued": [{"matrix": "shards"}]}, (), tuple(figures))
    table = summary.aims_table(judge(run, Random(1), targets.AIMED))
    assert [row in line for line in table.splitlines()[2:] if "not measured" not in line] == [True]
