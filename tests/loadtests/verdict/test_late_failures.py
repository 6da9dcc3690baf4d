"""A request that fails during an event counts for that event, whenever it began."""

from dataclasses import replace
from random import Random

import pytest
from dkv_harness.load.counters import folding
from dkv_harness.load.counters.ledger import Ledger, Users, Wait
from dkv_harness.load.events.running_table import RunningTable
from dkv_harness.load.verdict.failures import Disturbances
from dkv_harness.load.verdict.judging import Happened, judge
from dkv_harness.results.event_result import EventWindow, numbered

from tests.loadtests.verdict.plans import plan_of

WINDOWS = [EventWindow("quiet", 1, 1, 7.75), EventWindow("kill", 7.75, 8, 12), EventWindow("start", 12, 12.25, 16)]
END_S = 20


def ledger_of(failures):
    """Return steady successes, and a failed request for each (begin, end)."""
    ledger = Ledger(0)
    ledger.keeps_requests = True
    requests = [(tenth / 10 + 0.01, 0.01, "GET", "look", "") for tenth in range(10 * END_S)]
    requests += [(ended_s, ended_s - began_s, "POST", "export", "RESET") for began_s, ended_s in failures]
    for request in sorted(requests):
        ledger.note(*request)
    ledger.advance(END_S)
    return ledger


def verdict_of(ledger, required="events.failures=0", *, folds=False, first_s=7.75):
    plan = replace(plan_of(required), has_our_users=False)
    ledger.require(plan.terms)
    if folds:
        list(ledger.fold(END_S + folding.SETTLE_S, WINDOWS))
    return judge(ledger, Happened(WINDOWS, Disturbances(first_s, [8, 13])), plan)


def failures_by_row(rows):
    return {row.command: row.failed for _, row in numbered(rows) if row.failed}


@pytest.mark.parametrize("folds", [False, True])
@pytest.mark.parametrize(
    ("began_s", "ended_s", "row"),
    [
        (3, 8.1, "kill"),
        (0.5, 8.1, "kill"),
        (3, 7.72, "kill"),
        (3, 7.6, "quiet"),
        (0.5, 3, "warm-up"),
        (3, 17, "rest"),
        (9, 13, "start"),
        (9, 17, "kill"),
    ],
)
def test_a_failure_is_in_the_row_of_the_event_during_which_it_occurred(began_s, ended_s, row, folds):
    verdict = verdict_of(ledger_of([(began_s, ended_s)]), folds=folds)
    assert failures_by_row(verdict.costs) == {row: 1}
    assert not verdict.held


def test_only_the_limit_of_the_row_that_has_a_failure_counts_it():
    verdict = verdict_of(ledger_of([(9, 13)]), "1.failures=0,2.failures=0")
    assert [finding.value for finding in verdict.findings] == [0, 1]
    assert "1 request from event 1 failed only later" in "\n".join(verdict.table(0))


def outage(fault, end, from_s, to_s):
    """Return a fault at 8 s, its end from 12 s to 14 s, and requests that time out if they are sent in a period."""
    windows = [WINDOWS[0], EventWindow(fault, 7.75, 8, 11.75, done_s=8), EventWindow(end, 11.75, 12, 18, done_s=14)]
    ledger = Ledger(0)
    ledger.keeps_requests = True
    sent_s = [tenth / 10 + 0.01 for tenth in range(10 * END_S)]
    outcomes = [(at_s, *((2, "TIMEOUT") if from_s <= at_s < to_s else (0.01, ""))) for at_s in sent_s]
    for request in sorted((at_s + took_s, took_s, "POST", "set", code) for at_s, took_s, code in outcomes):
        ledger.note(*request)
    ledger.advance(END_S)
    return ledger, windows


@pytest.mark.parametrize("folds", [False, True])
@pytest.mark.parametrize(
    ("fault", "end", "from_s", "to_s", "failed"),
    [
        ("kill majority", "start all", 8, 13, [50, 0]),
        ("kill n1,n2, by hand", "start all, by hand", 8, 13, [50, 0]),
        ("slow-disk all 9s", "slow-disk all 0ms", 8, 13, [50, 0]),
        ("kill majority", "start all", 8, 15, [60, 10]),
        ("kill majority", "restart all", 8, 13, [38, 12]),
        ("kill follower", "restart all", 12, 13, [0, 10]),
        ("kill follower", "start all", 12, 13, [0, 10]),
        ("slow-disk all 9s", "kill leader", 8, 13, [38, 12]),
        ("pause leader", "start all", 8, 13, [50, 0]),
        ("kill majority", "slow-disk all 1ms", 8, 13, [38, 12]),
    ],
)
def test_the_requests_that_were_sent_into_an_outage_count_for_its_fault(fault, end, from_s, to_s, failed, folds):
    ledger, windows = outage(fault, end, from_s, to_s)
    plan = replace(plan_of("1.failures=0,2.failures=0"), has_our_users=False)
    ledger.require(plan.terms)
    assert [row.failed for row in RunningTable(ledger).rows(windows, END_S)[1:]] == failed
    if folds:
        list(ledger.fold(END_S + folding.SETTLE_S, windows))
    verdict = judge(ledger, Happened(windows, Disturbances(7.75, [8, 14])), plan)
    assert [row.failed for row in verdict.costs[1:]] == failed
    assert [finding.value for finding in verdict.findings] == failed


@pytest.mark.parametrize("folds", [False, True])
@pytest.mark.parametrize(
    ("fault", "end", "failing", "failed"),
    [
        pytest.param("slow-disk all 200ms", "start all", [(12, 13)], [0, 10], id="failures during a repair"),
        pytest.param("slow-disk all 200ms", "kill leader", [(11.5, 12)], [0, 5], id="slow requests that a kill ends"),
        pytest.param("kill leader", "start all", [(8, 9), (12, 13)], [10, 10], id="an outage that has ended"),
        pytest.param("kill majority", "start all", [(8, 13)], [50, 0], id="an outage that lasts"),
    ],
)
def test_slow_answers_are_no_outage(fault, end, failing, failed, folds):
    windows = [WINDOWS[0], EventWindow(fault, 7.75, 8, 11.75, done_s=8), EventWindow(end, 11.75, 12, 18, done_s=14)]
    ledger = Ledger(0)
    ledger.keeps_requests = True
    for sent_s in (tenth / 10 + 0.01 for tenth in range(10 * END_S)):
        took_s = 0.01 if sent_s < 8 else 0.6
        code = "RESET" if any(from_s <= sent_s < to_s for from_s, to_s in failing) else ""
        ledger.note(sent_s + took_s, took_s, "POST", "set", code)
    ledger.advance(END_S)
    plan = replace(plan_of("1.failures=0,2.failures=0"), has_our_users=False)
    if folds:
        list(ledger.fold(END_S + folding.SETTLE_S, windows))
    verdict = judge(ledger, Happened(windows, Disturbances(7.75, [8, 14])), plan)
    assert [row.failed for row in verdict.costs[1:]] == failed


def test_a_slow_request_that_an_outage_has_caught_counts_for_that_outage_and_not_for_its_repair():
    commands = {"slow-link all 200ms": (4, 8), "pause leader": (8, 10), "resume all": (10, 16)}
    windows = [
        EventWindow(command, from_s, from_s, to_s, done_s=from_s) for command, (from_s, to_s) in commands.items()
    ]
    ledger = Ledger(0)
    ledger.keeps_requests = True
    for sent_s in (tenth / 10 + 0.01 for tenth in range(10 * END_S)):
        took_s, code = (3, "TIMEOUT") if 7.5 <= sent_s < 8.5 else (0.01 if sent_s < 4 else 0.6, "")
        ledger.note(sent_s + took_s, took_s, "POST", "set", code)
    ledger.advance(END_S)
    happened = Happened([EventWindow("quiet", 1, 1, 4), *windows], Disturbances(4, [4, 8, 10]))
    verdict = judge(ledger, happened, replace(plan_of("3.failures=0"), has_our_users=False))
    assert [row.failed for row in verdict.costs[1:]] == [0, 10, 0]


def test_a_request_that_hangs_since_just_before_an_event_counts_for_it():
    ledger = ledger_of([])
    ledger.users[""] = Users([Wait(7, END_S - 7, "GET", "look")])
    verdict = verdict_of(ledger)
    assert (failures_by_row(verdict.costs), verdict.held) == ({"kill": 1}, False)


@pytest.mark.parametrize("seed", range(30))
def test_no_failure_is_both_excused_and_missing_from_the_events(seed):
    rng = Random(seed)
    first_s = rng.choice([2, 7.5, 7.75, 7.8])
    ends_s = [rng.choice([rng.uniform(0.1, 19), first_s + rng.uniform(-0.1, 0.1)]) for _ in range(3)]
    failures = [(rng.uniform(0, ended_s), ended_s) for ended_s in ends_s]
    for folds in (False, True):
        rows = failures_by_row(verdict_of(ledger_of(failures), folds=folds, first_s=first_s).costs)
        unexcused = sum(round(ended_s, 1) < first_s for ended_s in ends_s)
        assert sum(rows.values()) == len(failures)
        assert rows.get("warm-up", 0) + rows.get("quiet", 0) <= unexcused


def test_the_table_of_a_running_test_has_the_failure_in_the_same_row():
    table = RunningTable(ledger_of([(3, 8.1)]))
    for now_s in (9, 11):
        rows = table.rows([WINDOWS[0], replace(WINDOWS[1], to_s=None)], now_s)
        assert failures_by_row(rows) == {"kill": 1}
