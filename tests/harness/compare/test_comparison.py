"""Two runs: what counts as a regression, what does not, and what is said about both."""

from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import Any

import msgspec
import pytest
from dkv_harness.bench import machine_speed
from dkv_harness.compare import formatting
from dkv_harness.compare.comparison import compare
from dkv_harness.compare.formatting import text
from dkv_harness.compare.rows import Comparison
from dkv_harness.results.changes import Change, Thresholds
from dkv_harness.results.event_result import EventResult, EventWindow
from dkv_harness.results.load_record import LoadRecord, Observed
from dkv_harness.results.measurements import Figure, Loop, Sample
from dkv_harness.results.record import Affects, Caveat, Requests, Result
from dkv_harness.results.recording import Recording

from dkv.errors import CompareExit
from tests.harness.bench import synthetic

CELLS = [synthetic.set_cell(64), synthetic.set_cell(64, operation="get", level="linearizable")]
BASE = tuple(synthetic.samples(Random(1), 7, ("dkv", "etcd"), CELLS))


def run(name: str, samples: tuple[Sample, ...] = BASE, figures: tuple[Figure, ...] = (), **manifest: Any) -> Recording:
    return Recording(name, synthetic.MANIFEST | manifest, samples, figures)


def scaled(factor: float, which: Callable[[Sample], bool] = lambda sample: True) -> tuple[Sample, ...]:
    """Rates of those samples times that."""
    return tuple(
        msgspec.structs.replace(sample, completed=round(sample.completed * factor)) if which(sample) else sample
        for sample in BASE
    )


def seen(found: Comparison, system: str = "dkv") -> list[Change]:
    return [row.verdict for row in found.rows if row.system == system]


def against(samples: tuple[Sample, ...], **manifest: Any) -> Comparison:
    return compare(run("a"), run("b", samples, **manifest), Random(1))


def ours(sample: Sample) -> bool:
    return sample.system == "dkv"


def test_a_run_compared_with_itself_shows_no_difference() -> None:
    found = against(BASE)
    assert seen(found) == seen(found, "etcd") == [Change.SAME] * 2
    assert found.exit_code == CompareExit.FINE


def test_a_workload_that_became_slower_is_a_regression() -> None:
    found = against(scaled(0.7, lambda sample: ours(sample) and sample.cell.operation == "get"))
    assert seen(found) == [Change.SAME, Change.SLOWER]
    assert found.exit_code == CompareExit.SLOWER
    assert "dkv: slower in 1, faster in 0 of 2 that both runs have" in text(found)


def test_a_workload_that_became_faster_is_not_a_regression() -> None:
    found = against(scaled(1.5, ours))
    assert seen(found) == [Change.FASTER] * 2
    assert found.exit_code == CompareExit.FINE


def test_a_slowdown_of_all_systems_gives_a_warning_but_is_not_a_dkv_regression() -> None:
    found = against(scaled(0.6))
    assert seen(found) == [Change.SAME] * 2
    assert seen(found, "etcd") == [Change.SLOWER] * 2
    assert found.exit_code == CompareExit.FINE
    assert any("Peers changed too, in 2 rows" in warning for warning in found.warnings)


def test_dkv_counts_as_regressed_if_the_other_systems_became_faster_and_dkv_did_not() -> None:
    found = against(scaled(1.5, lambda sample: not ours(sample)))
    assert found.exit_code == CompareExit.SLOWER


def test_runs_without_a_common_reference_system_are_compared_by_raw_throughput() -> None:
    alone = tuple(filter(ours, BASE))
    found = compare(run("a", alone), run("b", tuple(filter(ours, scaled(0.6)))), Random(1))
    assert seen(found) == [Change.SLOWER] * 2
    assert "No peer is in both runs" in found.warnings[0]


@pytest.mark.parametrize(("completed", "verdict"), [(9_800, Change.SLIGHTLY_SLOWER), (10_200, Change.SLIGHTLY_FASTER)])
def test_a_significant_two_per_cent_change_is_shown_but_is_not_a_regression(completed: int, verdict: Change) -> None:
    steady = tuple(msgspec.structs.replace(sample, completed=10_000) for sample in BASE)
    other = tuple(msgspec.structs.replace(sample, completed=completed) if ours(sample) else sample for sample in steady)
    found = compare(run("a", steady), run("b", other), Random(1))
    assert found.rows[0].beside is not None
    assert (found.rows[0].beside.low, found.rows[0].beside.high) == pytest.approx((completed / 1e4, completed / 1e4))
    assert (seen(found), found.exit_code) == ([verdict] * 2, CompareExit.FINE)


@pytest.mark.parametrize(("tolerance", "code"), [(None, 1), (0.1, 1), (0.4, 0)])
def test_a_given_tolerance_replaces_the_default_throughput_threshold(tolerance: float | None, code: int) -> None:
    assert compare(run("a"), run("b", scaled(0.75, ours)), Random(1), Thresholds(tolerance)).exit_code == code


@pytest.mark.parametrize(
    ("conditions", "limiter", "is_judged"),
    [("CPU limit 0.15", None, False), ("CPU limit 0.15", "signals", True), ("flush 2 ms", None, True)],
)
def test_runs_with_different_cpu_limiters_count_as_having_different_settings(
    conditions: str, limiter: str | None, is_judged: bool
) -> None:
    before = run("a", conditions=conditions, cpu_limiter=limiter)
    found = compare(before, run("b", conditions=conditions, cpu_limiter="signals"), Random(1))
    assert (found.exit_code == CompareExit.FINE) is is_judged
    assert ("CPU limiter cgroup → signals" in found.undecided) is not is_judged


def test_stall_times_per_request_name_are_not_judged_between_two_different_systems() -> None:
    def run_of(system: str, *warnings: Caveat) -> Recording:
        event = EventResult(EventWindow("kill leader"), stalls_ms={("flag", ""): 30, ("write", ""): 20})
        result = Result(duration_s=5, all=Requests(), events=(event,), warnings=warnings)
        return replace(run(system, tuple(each for each in BASE if each.system == system)), results=(result,))

    found = compare(run_of("dkv"), run_of("etcd", Caveat("the machine was busy", (Affects.EVENTS,))), Random(1))
    rows = [(row.name, row.verdict, row.warned) for row in found.rows if row.what.startswith("event 1")]
    assert rows == [("flag", Change.REDEFINED, ("B",)), ("write", Change.REDEFINED, ("B",))]


def test_a_lock_that_only_one_fleet_lost_is_compared_with_a_stall_of_zero() -> None:
    def run_of(system: str, **stalls_ms: float) -> Recording:
        event = EventResult(EventWindow("kill leader"), stalls_ms={(key, ""): ms for key, ms in stalls_ms.items()})
        result = Result(
            duration_s=5, all=Requests(), events=(event,), load=LoadRecord(observed=Observed(fleets={"FleetUser": ""}))
        )
        return replace(run(system, tuple(each for each in BASE if each.system == system)), results=(result,))

    found = compare(run_of("dkv", flag=30), run_of("etcd", flag=30, lock=900), Random(1))
    assert [(row.a, row.b) for row in found.rows if row.name == "lock"] == [(0, 900)]
    assert "lock" in formatting.text(found)


def test_two_rounds_are_too_few_for_a_verdict() -> None:
    few = tuple(sample for sample in scaled(0.5, ours) if sample.round < 2)
    found = against(few)
    assert seen(found) == [Change.FEW] * 2
    assert found.exit_code == 2


def test_open_loop_results_are_judged_by_p99_latency() -> None:
    cell = synthetic.set_cell(loop=Loop.OPEN, offered_per_s=500)

    def taken(p99_ms: float) -> tuple[Sample, ...]:
        rng = Random(1)
        return tuple(
            synthetic.sample(rng, "dkv", cell, number, p99_ms=p99_ms * rng.uniform(0.95, 1.05)) for number in range(7)
        )

    found = compare(run("a", taken(4.0)), run("b", taken(8.0)), Random(1))
    assert (seen(found), found.rows[0].unit, found.exit_code) == ([Change.SLOWER], "ms p99", CompareExit.SLOWER)


def figures(name: str, unit: str, value: float) -> tuple[Figure, ...]:
    rng = Random(1)
    return tuple(
        Figure(system="dkv", name=name, round=number, value=value * rng.uniform(0.97, 1.03), unit=unit)
        for number in range(7)
    )


@pytest.mark.parametrize(
    ("name", "unit", "more", "word"),
    [
        ("failover", "s", Change.SLOWER, "slower"),
        ("log-path-rate", "/s", Change.FASTER, "faster"),
        ("memory-per-key", "B", Change.SLOWER, "worse"),
        ("unheard-of", "ms", Change.SLOWER, "slower"),
    ],
)
def test_whether_a_higher_value_is_better_depends_on_the_kind_of_result(
    name: str, unit: str, more: Change, word: str
) -> None:
    there = compare(run("a", (), figures(name, unit, 1.0)), run("b", (), figures(name, unit, 2.0)), Random(1))
    assert seen(there) == [more]
    assert text(there).rstrip().endswith(word)
    back = compare(there.b, there.a, Random(1))
    assert {there.exit_code, back.exit_code} == {CompareExit.FINE, CompareExit.SLOWER}


def test_compare_warns_of_different_hosts_versions_and_workloads_in_only_one_run() -> None:
    found = against(BASE[:14], versions={"dkv": "0.2.0"}, host={"processors": 8, "load_average_before": 9.0})
    told = "\n".join(found.warnings)
    assert "not interleaved" in told
    assert "Different host: system Linux-6.18 → none, processors 2 → 8, memory_bytes 25769803776 → none." in told
    assert "Different versions: dkv 0.1.0 → 0.2.0, etcd 3.4.23 → none, zookeeper 3.8.0 → none." in told
    assert "Only A has: linearizable get at the leader, 64 in flight." in told


def test_compare_warns_when_the_machine_baseline_has_changed() -> None:
    slower = compare(
        run("a", **{machine_speed.MANIFEST_KEY: [9_000.0]}),
        run("b", **{machine_speed.MANIFEST_KEY: [6_000.0]}),
        Random(1),
    )
    assert "a bare HTTP server had 0.667 × as much throughput in B as in A" in "\n".join(slower.warnings)
    assert "bare HTTP" not in "\n".join(against(BASE).warnings)


def test_the_comparison_table_lists_dkv_first_and_aligns_its_columns() -> None:
    found = against(BASE)
    assert [row.system for row in found.rows] == ["dkv", "dkv", "etcd", "etcd"]
    lines = text(found).splitlines()
    head = next(place for place, line in enumerate(lines) if line.startswith("what "))
    assert {line.index(word) for line, word in zip(lines[head:], ("verdict", *["no difference"] * 4), strict=True)} == {
        lines[head].index("verdict")
    }
    assert lines[:2] == ["A: a", "B: b"]


def test_runs_without_a_common_dkv_result_exit_with_2() -> None:
    found = compare(run("a", ()), run("b"), Random(1))
    assert (found.rows, found.exit_code) == ((), 2)
    assert "no result of dkv is in both runs" in text(found)
    assert formatting.HEAD[0] in text(found)


def rounds(*rates: int, after_s: float = 0) -> tuple[Sample, ...]:
    return tuple(
        synthetic.sample(Random(1), "dkv", CELLS[0], number, completed=rate, started_s=2 * number + after_s)
        for number, rate in enumerate(rates)
    )


NOISY = (12_600, 13_800, 17_200, 18_700, 20_500)
A_THIRD_LESS = (8_100, 9_300, 11_600, 13_500, 13_700)


@pytest.mark.parametrize(
    ("before", "after", "after_s", "verdict", "code"),
    [
        (NOISY, A_THIRD_LESS, 0, Change.MAYBE_WORSE, 2),
        (A_THIRD_LESS, NOISY, 0, Change.NOISY, 0),
        (NOISY, NOISY, 0, Change.NOISY, 0),
        (NOISY, A_THIRD_LESS, 1, Change.SLOWER, 1),
        (NOISY, NOISY, 1, Change.SAME, 0),
    ],
)
def test_noisy_rounds_give_a_verdict_only_if_the_two_runs_were_interleaved(
    before, after, after_s, verdict, code
) -> None:
    a = run("a", rounds(*before), began="noon")
    found = compare(a, run("b", rounds(*after, after_s=after_s), began="noon"), Random(1))
    assert (seen(found), found.exit_code) == ([verdict], code)
    later = compare(a, run("b", rounds(*after, after_s=after_s), began="evening"), Random(1))
    assert "too noisy to tell in 1" in text(later)


@pytest.mark.parametrize(
    ("nodes", "conditions", "named"), [(5, "", "nodes 3 → 5"), (3, "flush 2 ms", "conditions none → flush 2 ms")]
)
def test_runs_with_different_settings_are_undecided_and_the_settings_are_named(
    nodes: int, conditions: str, named: str
) -> None:
    cells = [msgspec.structs.replace(cell, nodes=nodes) for cell in CELLS]
    found = against(tuple(synthetic.samples(Random(1), 7, ("dkv",), cells)), conditions=conditions)
    assert found.exit_code == 2
    assert f"different settings ({named}); `dkv-harness measure" in found.undecided


def test_unrecorded_conditions_do_not_count_as_different_settings() -> None:
    samples = tuple(synthetic.samples(Random(1), 7, ("dkv",), CELLS))
    found = compare(run("a", samples, conditions="production"), run("b", samples, conditions=None), Random(1))
    assert found.exit_code == 0


@pytest.mark.parametrize(
    ("cluster", "named"), [({"groups": 4, "tls": "no"}, "(groups 1 → 4)"), ({"tls": "yes"}, "(tls no → yes)"), ({}, "")]
)
def test_cluster_settings_count_as_different_only_if_both_runs_recorded_them(
    cluster: dict[str, object], named: str
) -> None:
    found = compare(run("a", cluster={"groups": 1, "tls": "no"}), run("b", cluster=cluster), Random(1))
    assert found.exit_code == (2 if named else 0)
    assert named in found.undecided


def test_a_small_slowdown_in_noisy_results_is_reported_as_only_a_possible_regression() -> None:
    after = rounds(*(round(0.98 * rate) for rate in NOISY))
    found = compare(run("a", rounds(*NOISY)), run("b", after), Random(1), Thresholds(0.01))
    assert found.undecided.startswith("possibly a regression")
