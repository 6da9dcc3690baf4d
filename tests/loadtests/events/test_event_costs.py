"""The events' table of clusters that are formulas, and what can be required of it."""

import json
import math
from collections.abc import Callable

import pytest
from dkv_harness.experiment.event_list import Event
from dkv_harness.load.counters.hiccups import Hiccups
from dkv_harness.load.counters.requirement import parse_requirement
from dkv_harness.load.options.flags import Plan
from dkv_harness.load.verdict.failures import Disturbances
from dkv_harness.load.verdict.judging import Happened, judge
from dkv_harness.load.verdict.verdict import Verdict
from dkv_harness.results.event_costs import costs
from dkv_harness.results.event_result import EventResult, EventWindow, numbered
from dkv_harness.results.event_table import lines
from dkv_harness.results.request_log import Request, RequestLog

from tests.loadtests.ledgers import ledger_of

USUAL = (0.002, "")
Write = Callable[[float], tuple[float, str]]
"""When a write begins → how long it takes, and the code of its failure."""


Measured = tuple[list[Request], list[EventWindow]]


def measured(write: Write, *more: EventWindow) -> Measured:
    """100 writes and 100 reads a second, as a worker reports them. The event comes at 5 s."""
    worker, master = RequestLog(), RequestLog()
    for step in range(1_000):
        took_s, code = write(step / 100)
        worker.note(step / 100, took_s, True, code)
        worker.note(step / 100, USUAL[0], False, "")
    master.add(json.loads(json.dumps(worker.take())))
    return master.requests(), [EventWindow("quiet", 0, 0, 4), EventWindow("kill leader", 4, 5, 9), *more]


def rows(write: Write, *more: EventWindow) -> list[EventResult]:
    return costs(*measured(write, *more))


def waits(at_s: float) -> tuple[float, str]:
    return (6.2 - at_s, "") if 5 <= at_s < 6.2 else USUAL


def refuses(at_s: float) -> tuple[float, str]:
    return (0.001, "NO_LEADER") if 5 <= at_s < 6.2 else USUAL


@pytest.mark.parametrize(("write", "failures"), [(waits, {}), (refuses, {"NO_LEADER": 120})])
def test_a_stall_has_the_same_measured_length_whether_writes_wait_or_fail(write: Write, failures: dict) -> None:
    quiet, event = rows(write)
    assert (quiet.stall_ms, quiet.slow_per_cent, quiet.p99_ms, quiet.rate_per_s) == (2, 0, 2, 200)
    assert (event.write_stall_ms, event.recovery_ms) == pytest.approx((1_200, 1_200), abs=15)
    assert event.slow_per_cent == pytest.approx(12, abs=0.6)
    assert (event.read_stall_ms, event.failures, event.rate_per_s) == (2, failures, 200 - sum(failures.values()) / 5)


@pytest.mark.parametrize(
    ("after", "stall_ms", "recovery_ms"),
    [(USUAL, 2, 0), ((0.03, ""), 30, math.inf), ((0.001, "BUSY"), math.inf, math.inf)],
)
def test_a_permanent_slowdown_or_outage_after_an_event_is_shown_as_never_recovered(
    after: tuple[float, str], stall_ms: float, recovery_ms: float
) -> None:
    event = rows(lambda at_s: after if at_s >= 5 else USUAL)[1]
    assert (event.stall_ms, event.recovery_ms) == (stall_ms, recovery_ms)
    assert ("never" in list(lines([event]))[2]) is math.isinf(recovery_ms)


def verdict(required: str, table: Measured) -> Verdict:
    plan = Plan(terms=parse_requirement(required), events=(Event("kill leader"),))
    return judge(ledger_of(table[0]), Happened(table[1], Disturbances(first_s=4)), plan)


@pytest.mark.parametrize(
    ("held", "missed"),
    [
        ("stall<1.3s", "stall<1s"),
        ("2.stall<5ms", "1.write-stall<1s"),
        ("read-stall<5ms", "recovery<1s"),
        ("slow<13%", "slow<11%"),
        ("2.failures=0", "events.failures<10%"),
        ("events.rate>170", "events.rate>180"),
        ("events.p99<3ms", "1.p99<1ms"),
    ],
)
@pytest.mark.slow
def test_a_requirement_can_apply_to_every_event_or_to_a_single_one(held: str, missed: str) -> None:
    table = measured(refuses, EventWindow("start all", 9, 9, 10))
    assert [verdict(text, table).exit_code for text in (held, missed)] == [0, 1]


def test_a_missed_requirement_names_the_event_with_the_worst_value() -> None:
    assert verdict("stall<1s", measured(waits)).missed[0] == "requirement MISSED: stall<1s (was 1.20s in event 1)"


@pytest.mark.parametrize("window", [EventWindow("add", 9, 9), EventWindow("add", 9, 9, 10, "no room")])
def test_an_event_that_did_not_happen_fails_the_run(window: EventWindow) -> None:
    found = verdict("1.stall<9s", measured(waits, window))
    assert found.exit_code == 1
    assert any(line.startswith("event 2 MISSED: ") for line in found.missed)


def test_a_window_without_writes_has_no_write_stall() -> None:
    (row,) = costs([Request(1, 0.002, False, "")], [EventWindow("quiet", 0, 0, 4)])
    assert (row.write_stall_ms, row.read_stall_ms) == (None, 2)


@pytest.mark.parametrize(
    ("required", "held"),
    [("stall<9s", False), ("events.failures<1%", False), ("events.failures<3%", True), ("1.failures<50", False)],
)
def test_failures_before_the_first_event_fail_the_test_unless_a_requirement_allows_them(
    required: str, held: bool
) -> None:
    assert verdict(required, measured(lambda at_s: (0.001, "TOO_LARGE") if 1 <= at_s < 1.2 else USUAL)).held is held


def with_one_failure(step: int, *more: EventWindow) -> Measured:
    """Ten writes a second for 10 s, of which the first and the last second are in no window."""
    requests = [Request(each / 10, 0.002, True, "BUSY" if each == step else "") for each in range(100)]
    windows = [EventWindow("quiet", 1, 1, 4), EventWindow("kill leader", 4, 5, 9), *more]
    return requests, windows


def test_each_request_is_counted_in_exactly_one_row_even_if_an_event_did_not_happen() -> None:
    table = verdict("stall<1s", with_one_failure(0, EventWindow("add", 9, 9, 9.5, "no room"))).costs
    counts = [(row.command, row.requests) for _, row in numbered(table)]
    assert counts == [("warm-up", 10), ("quiet", 30), ("kill leader", 50), ("add", 0), ("rest", 10)]
    assert "failures in the warm-up: 1 BUSY" in lines(table)


@pytest.mark.parametrize(
    ("step", "held", "missed", "told"),
    [
        (0, "events.failures<3%", "events.failures=0", "1 of 40 failed before the first event"),
        (92, "1.stall<50ms,recovery<1s,events.rate>9", "stall<50ms", "was 102ms in the rest"),
        (99, "stall<50ms,failures<2", "events.failures=0", "was 1 in the rest"),
    ],
)
def test_requests_outside_the_event_windows_count_towards_the_requirements(
    step: int, held: str, missed: str, told: str
) -> None:
    assert verdict(held, with_one_failure(step)).missed == []
    assert told in verdict(missed, with_one_failure(step)).missed[0]


def with_hiccup(write: Write, from_s: float, to_s: float) -> EventResult:
    """The event's row if the generator stands still between the two times."""
    hiccups, requests, times_s = Hiccups(0), [], [step / 100 for step in range(1_000)]
    moments = [(at_s, -1.0) for at_s in times_s] + [(at_s + write(at_s)[0], at_s) for at_s in times_s]
    for now_s, began_s in sorted((to_s if from_s < at_s < to_s else at_s, began_s) for at_s, began_s in moments):
        hiccups.beat(now_s)
        if began_s >= 0:
            requests.append(Request(began_s, now_s - began_s, True, "", hiccups.held_s(now_s, now_s - began_s)))
    return costs(requests, [EventWindow("quiet", 0, 0, 4), EventWindow("kill leader", 4, 5, 9)])[1]


@pytest.mark.parametrize("from_s", [4.9, 5.3, 6.19, 8], ids=["at its start", "within", "at its end", "later"])
def test_a_pause_of_the_load_generator_neither_lengthens_nor_hides_a_stall(from_s: float) -> None:
    row = with_hiccup(waits, from_s, from_s + 0.4)
    assert (row.stall_ms, row.recovery_ms) == pytest.approx((1_200, 1_200), abs=25)


def test_generator_delays_are_not_subtracted_from_a_stall_if_they_affect_most_requests() -> None:
    row = with_hiccup(waits, 4.5, 8)
    assert row.stall_ms == pytest.approx(3_500, abs=25)
    assert "delayed most requests" in list(lines([row]))[-1]


def test_the_event_table_fits_120_columns_even_with_long_titles_and_error_codes() -> None:
    long = EventWindow("roll all", 9, 9, 10, nodes=tuple(f"n{number}" for number in range(1, 30, 2)))
    shown = list(lines(rows(lambda at_s: (12.5, f"CODE_{round(at_s * 100) % 20}"), long), -3_000))
    assert max(map(len, shown)) <= 120
    assert all(word in " ".join(shown) for word in ("n15", "CODE_19"))
    assert sum(line.startswith("stall: longest wait; slow: failed or over 50 ms; recovery: ") for line in shown) == 1
