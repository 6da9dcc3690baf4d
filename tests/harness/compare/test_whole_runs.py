"""``compare`` of load tests: outages, stalls, failures and limits count, and what cannot be judged does not pass."""

import math
from collections.abc import Sequence
from dataclasses import replace
from random import Random
from typing import Any

import pytest
from dkv_harness.compare.comparison import compare
from dkv_harness.compare.formatting import text
from dkv_harness.results import statistics, whole_runs
from dkv_harness.results.changes import Thresholds
from dkv_harness.results.event_costs import costs
from dkv_harness.results.event_result import EventWindow
from dkv_harness.results.kept_events import kept_rows
from dkv_harness.results.measurements import HIGHEST_RATE, EventList, Figure, Loop, Sample
from dkv_harness.results.recording import Recording
from dkv_harness.results.request_log import Request

from tests.harness.bench import synthetic

CELL = synthetic.set_cell(loop=Loop.OPEN, offered_per_s=200)
Stretch = tuple[dict[int, int], int]
"""Microseconds → successes, and the failures."""
QUIET: Stretch = ({1_000: 190, 2_000: 10}, 0)
QUICK: Stretch = ({500: 200}, 0)
DEAD: Stretch = ({}, 200)


def samples(*stretches: Stretch) -> tuple[Sample, ...]:
    return tuple(
        synthetic.sample(
            Random(1), "dkv", CELL, number, generator="locust", duration_s=1, completed=sum(counts.values()),
            failed=failed, histogram=statistics.histogram(counts).encode().decode(),
        )
        for number, (counts, failed) in enumerate(stretches)
    )  # fmt: skip


def run(*stretches: Stretch, figures: tuple[Figure, ...] = (), **manifest: Any) -> Recording:
    return Recording("run", {"kind": "locust", **manifest}, samples(*stretches), figures)


@pytest.mark.parametrize(
    ("after", "worse"),
    [
        ([QUIET] * 8, []),
        ([QUICK] * 6 + [DEAD] * 2, ["/s", "ms p99", "% failed"]),
        ([QUIET] * 7 + [({900_000: 200}, 0)], ["ms p99"]),
        ([QUIET] * 6 + [({}, 0)] * 2, ["/s"]),
        ([QUIET] * 7 + [({1_000: 190, 2_000: 8}, 2)], []),
        ([({1_400: 190, 6_000: 10}, 0)] * 8, []),
        ([({1_000: 130, 22_000: 70}, 0)] * 8, ["ms p99"]),
    ],
    ids=[
        "the same",
        "quicker but dead at the end",
        "one stall",
        "no answers at the end",
        "two failures",
        "noise",
        "slow flush",
    ],
)
@pytest.mark.slow
def test_load_test_regressions_are_judged_over_the_whole_run(after: list[Stretch], worse: list[str]) -> None:
    found = compare(run(*[QUIET] * 8), run(*after), Random(1))
    assert [row.unit for row in found.rows if row.is_regression] == worse, text(found)
    assert found.exit_code == bool(worse)


@pytest.mark.parametrize(("per_cent", "ms"), [(47.5, 1), (47.6, 2), (50, 2), (50.1, math.inf)])
def test_failed_requests_rank_above_all_successes_in_latency_percentiles(per_cent: float, ms: float) -> None:
    assert whole_runs.percentile_ms(per_cent, whole_runs.of_all(samples(QUIET, DEAD), ()).stretches) == ms


def limit(value: float, note: str = "") -> tuple[Figure, ...]:
    return (Figure(system="dkv", name=HIGHEST_RATE, round=1, value=value, unit="/s", note=note),)


@pytest.mark.parametrize(
    ("after", "manifest", "code"),
    [
        (limit(900), {}, 0),
        (limit(800), {}, 1),
        (limit(0), {}, 1),
        (limit(500, "the test ended before the search did"), {}, 2),
        (limit(500), {"load": {"require": "p99<1ms"}}, 2),
        (limit(500), {"definitions": {HIGHEST_RATE: 2}}, 0),
        ((), {}, 0),
    ],
)
def test_a_drop_in_the_measured_maximum_throughput_counts_as_a_regression(
    after: tuple[Figure, ...], manifest: dict[str, Any], code: int
) -> None:
    a, b = run(*[QUIET] * 3, figures=limit(1_000)), run(*[QUIET] * 3, figures=after, **manifest)
    assert compare(a, b, Random(1)).exit_code == code


@pytest.mark.parametrize(("kills", "code"), [(0, 0), (2, 2), (3, 0)])
def test_the_comparison_is_undecided_if_a_run_has_too_few_failover_samples(kills: int, code: int) -> None:
    figures = tuple(Figure(system="dkv", name="failover", round=number, value=1, unit="s") for number in range(3))
    found = compare(run(*[QUIET] * 3, figures=figures), run(*[QUIET] * 3, figures=figures[:kills]), Random(1))
    assert found.exit_code == code


def test_runs_with_different_load_definitions_are_not_judged() -> None:
    found = compare(run(*[QUIET] * 3), run(*[DEAD] * 3, definition={"workload": "other"}), Random(1))
    assert ({row.verdict for row in found.rows}, found.exit_code) == ({"not judged"}, 2)
    assert "undecided: the runs define their load differently (workload none → other)" in text(found)


def killed(
    hit: Sequence[int] = (), took_s: float = 0.002, code: str = "", window_s: float = 4, **how: Any
) -> Recording:
    """A test with one kill, whose window has 400 requests. Those with the numbers ``hit`` take ``took_s``."""
    requests = [Request(96 + at / 100, 0.002, True, "") for at in range(900)]
    for at in hit:
        requests[400 + at] = requests[400 + at]._replace(took_s=took_s, code=code)
    rows = costs(requests, [EventWindow("quiet", 96, 96, 100), EventWindow("kill leader", 100, 100, 104, **how)])
    listed = EventList("", ("kill leader",), window_s, False, False)
    return replace(run(*[QUIET] * 3), events=tuple(kept_rows(listed, "dkv", 1, rows, 96)))


@pytest.mark.parametrize(
    ("after", "worse", "code"),
    [
        (killed([5], 0.2), [], 0),
        (killed([5], 1), ["ms stall"], 1),
        (killed([5], 0.002, "NO_LEADER"), [], 0),
        (killed(range(0, 60, 2), 0.002, "NO_LEADER"), ["% failed"], 1),
        (killed(range(100), 0.06), ["% slow"], 1),
        (killed(range(100), 0.02), [], 0),
        (killed(range(280, 320), 0.02), [], 0),
        (killed(range(-400, 0), 0.022), ["ms p50"], 1),
        (killed(range(300), 0.02), ["ms to recover"], 1),
        (killed(range(400), 0.02), ["ms to recover"], 1),
        (killed(error="there is no leader"), [], 2),
        (killed([5], 1, window_s=8), [], 2),
        (killed(left_out="no signals"), [], 0),
        (run(*[QUIET] * 3), [], 0),
    ],
)
@pytest.mark.slow
def test_stalls_failures_and_recovery_time_after_an_injected_fault_are_checked_for_regressions(
    after: Recording, worse: list[str], code: int
) -> None:
    found = compare(killed([5], 0.04), after, Random(1))
    assert ([row.unit for row in found.rows if row.is_regression], found.exit_code) == (worse, code), text(found)


def test_a_metric_is_not_judged_if_its_definition_differs_between_the_runs() -> None:
    older = killed([5], 0.04)
    for row in older.events:
        row.cost.definitions.clear()
    found = compare(older, killed(range(300), 0.02), Random(1))
    assert ([row.unit for row in found.rows if row.verdict == "not judged"], found.exit_code) == (["ms to recover"], 0)
    assert compare(older, killed([5], 1), Random(1)).exit_code == 1, "the stall is judged"


@pytest.mark.parametrize(
    ("after", "code"), [(killed([5], 0.04), 0), (killed(range(300), 0.02), 0), (killed([5], 1), 1)]
)
def test_recovery_time_as_defined_in_version_0_15_is_shown_but_not_judged(after: Recording, code: int) -> None:
    older = killed(range(20), 0.02)
    for row in older.events:
        row.cost.definitions["recovery_ms"] = 3
    found = compare(older, after, Random(1))
    assert [row.verdict for row in found.rows if row.unit == "ms to recover"] == ["not judged"]
    assert found.exit_code == code
    assert "Shown but not judged: recovery of event 1" in text(found)


@pytest.mark.parametrize(
    ("before_us", "after_us", "tolerance", "verdict", "code"),
    [
        (100_000, 145_000, None, "slower, within tolerance", 0),
        (145_000, 100_000, None, "faster, within tolerance", 0),
        (100_000, 102_000, None, "no difference seen", 0),
        (100_000, 145_000, 0.1, "slower", 1),
        (100_000, 108_000, 0.1, "slower, within tolerance", 0),
        (100_000, 160_000, 0.9, "slower, within tolerance", 0),
        (500, 700, 0.1, "slower", 1),
    ],
)
def test_a_change_in_median_latency_is_judged_against_the_tolerance(
    before_us, after_us, tolerance, verdict, code
) -> None:
    before, after = (run(*[({micros: 100}, 0)] * 5) for micros in (before_us, after_us))
    found = compare(before, after, Random(1), Thresholds(tolerance))
    assert ([row.verdict for row in found.rows if row.unit == "ms p50"], found.exit_code) == ([verdict], code)
