"""A test whose requests were folded gets the verdict of one that kept them all."""

import math
from dataclasses import replace
from random import Random

import pytest
from dkv_harness.load.counters import folding
from dkv_harness.load.counters.ledger import Ledger, Users, Wait
from dkv_harness.load.counters.timeline import UNCOMPRESSED_S, Timeline
from dkv_harness.load.verdict.failures import Disturbances
from dkv_harness.load.verdict.judging import Happened, judge
from dkv_harness.results import window_counts
from dkv_harness.results.event_result import EventWindow, numbered
from dkv_harness.results.request_log import Request

from tests.loadtests.verdict.plans import plan_of

END_S = 60
SETTLE_S = 6
LOOK, BUY, PAY = ("look", "GET"), ("buy", "POST"), ("pay", "POST")
WINDOWS = [
    EventWindow("quiet", 3, 3, 9.8),
    EventWindow("kill", 9.8, 10, 20.1),
    EventWindow("pause", 20.1, 20.3, 41),
    EventWindow("add", 48, 48.2, 53),
]


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(folding, "SETTLE_S", SETTLE_S)
    monkeypatch.setattr(folding, "PERIODS_MAX", 8)
    monkeypatch.setattr(folding, "STEP_REQUESTS", 20)
    monkeypatch.setattr(window_counts, "UNJUDGED_REQUESTS", 100)


def steady():
    return [Request(tenth / 10, 0.01, False, "", route=LOOK) for tenth in range(10 * END_S)]


def drawn(seed):
    """Forty requests per second, a few of a rare route, and outages in which they hang or fail."""
    rng = Random(seed)
    outages = [(at_s, at_s + rng.uniform(1.5, 4), rng.choice(["", "BUSY"])) for at_s in (10, rng.uniform(25, 36), 45)]
    for number in range(40 * END_S):
        due_s = number / 40
        (route,) = rng.choices([LOOK, BUY, PAY], [60, 39, 1])
        held_s = 0.2 if number % 97 == 0 else 0
        request = Request(due_s, rng.uniform(0.004, 0.005) + held_s, route != LOOK, "", held_s, route=route)
        for from_s, to_s, code in outages:
            if from_s <= due_s < to_s:
                request = request._replace(code=code, held_s=0, took_s=0.02 if code else to_s - due_s + 0.02)
        yield request


def played(requests, required, *, folds=True, windows=WINDOWS, each_second=lambda ledger, second: None):
    """Return the ledger and the verdict. ``windows`` are those that are known during the test."""
    plan = replace(plan_of(required), has_our_users=False)
    ledger = Ledger(0)
    ledger.keeps_requests = True
    ledger.require(plan.terms)
    left = sorted(requests, key=lambda request: -request.ended_s)
    for second in range(1, END_S + 1):
        while left and left[-1].ended_s <= second:
            each = left.pop()
            ledger.note(each.ended_s, each.took_s, each.route[1], each.route[0], each.code, each.held_s)
        ledger.advance(second)
        each_second(ledger, second)
        if folds:
            begun = [replace(each, to_s=min(each.to_s, second)) for each in windows if each.from_s < second]
            list(ledger.fold(second, begun))
            assert not ledger.log
    return ledger, judge(ledger, Happened(WINDOWS, Disturbances(9.8, [49])), plan)


def assert_same(requests, required, **options):
    _, exact = played(requests, required, folds=False, **options)
    _, folded = played(requests, required, **options)
    for (_, expected), (_, row) in zip(numbered(exact.costs), numbered(folded.costs), strict=True):
        for name in ("window", "requests", "failures", "held", "slow_per_cent", "rate_per_s", "stalls_ms", "stall_ms"):
            assert getattr(row, name) == getattr(expected, name), (row.command, name)
        assert row.p99_ms == (expected.p99_ms and pytest.approx(expected.p99_ms, rel=0.005))
        assert row.recovery_ms == pytest.approx(expected.recovery_ms, abs=250)
    assert folded.conclusion() == exact.conclusion()
    assert folded.result.diagnosis.event == exact.result.diagnosis.event
    return folded


@pytest.mark.parametrize("seed", range(8))
def test_aggregated_requests_give_the_same_rows_and_warnings_as_individual_ones(seed):
    assert_same(list(drawn(seed)), "stall<1s,pay.stall<4500ms,events.failures=0")


def test_long_gaps_between_requests_still_cause_a_warning_after_aggregation():
    requests = [each for each in steady() if not 25 < each.began_s < 28]
    assert "too sparse, up to 2.99 s apart" in assert_same(requests, "stall<1s").warnings[0]


def test_an_outage_is_measured_in_full_even_if_it_outlasts_the_stored_individual_requests():
    requests = [each._replace(code="BUSY") if 15 <= each.began_s < 45 else each for each in steady()]
    row = assert_same(requests, "stall<1s").costs[1]
    assert (row.stall_ms, row.recovery_ms) == (pytest.approx(30_010), math.inf)


def test_aggregated_and_individual_requests_give_the_same_results_after_a_statistics_reset():
    assert_same(steady(), "stall<1s", each_second=lambda ledger, second: second == 56 and ledger.cut())


def test_an_unanswered_request_delays_the_aggregation_and_is_counted_as_a_failure():
    def note_open(ledger, second):
        ledger.users[""] = Users([Wait(12, second - 12, "GET", "look")] if second > 12 else [])

    assert assert_same(steady(), "stall<1s", each_second=note_open).costs[1].failures == {"UNANSWERED": 1}


def test_only_the_longest_pauses_of_a_stream_are_kept():
    def note_pause(ledger, second):
        ledger.note_pause(Wait(second - 1, 0.9 if second == 30 else 0.5, "GET", "feed"))

    verdict = assert_same(steady(), "feed.stall<1s", each_second=note_pause)
    assert verdict.findings[0].value == 0.9
    assert len(verdict.window.pauses_s) < END_S / 3


@pytest.mark.parametrize(
    ("known", "late"),
    [
        pytest.param([], [], id="the event is reported late"),
        pytest.param([replace(WINDOWS[2], to_s=25)], [], id="its window grows"),
        pytest.param([replace(WINDOWS[2], to_s=45)], [], id="its window shrinks"),
        pytest.param([WINDOWS[2]], [Request(22, 30, False, "", route=LOOK)], id="a request is reported late"),
    ],
)
def test_a_requirement_fails_if_the_requests_needed_to_check_it_were_discarded(known, late):
    _, verdict = played(steady() + late, "1.stall<1m,2.stall<1m,stall<1m", windows=[*WINDOWS[:2], *known, WINDOWS[3]])
    assert [finding.held for finding in verdict.findings] == [True, False, False]
    assert "requests of event 2 were discarded" in verdict.missed[0]


def test_only_recent_requests_are_stored_individually_and_older_ones_are_aggregated():
    kept = []
    ledger, _ = played(steady(), "", each_second=lambda ledger, _: kept.append(ledger.requests_around(0, math.inf)))
    assert 10 * SETTLE_S <= max(map(len, kept)) <= 10 * (SETTLE_S + 2)
    assert ledger.folded.successes.during(range(END_S), LOOK).total() == 10 * END_S


def test_compressing_old_seconds_of_the_timeline_preserves_their_latencies():
    rng = Random(1)
    compressed, plain = Timeline(), Timeline()
    seconds = range(2 * UNCOMPRESSED_S)
    for at_s in [*seconds, 0]:
        for took_ms in (rng.lognormvariate(1, 1) for _ in range(50)):
            compressed.request(at_s, took_ms, failed=False)
            plain.request(at_s, took_ms, failed=False)
        compressed.note_poll(at_s, (), 1)
    assert [compressed.during([at_s]) for at_s in seconds] == [plain.during([at_s]) for at_s in seconds]
