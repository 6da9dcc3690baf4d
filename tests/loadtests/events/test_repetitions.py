"""``--dkv-repeat``: what is refused, what is judged, and what is shown and kept."""

from dataclasses import replace
from random import Random

import pytest
from dkv_harness.compare import comparison, settings
from dkv_harness.experiment.event_driver import planned_windows
from dkv_harness.experiment.event_list import check_enough_names, repetition_warnings
from dkv_harness.load.counters.ledger import Ledger
from dkv_harness.load.counters.requirement import missed_so_far
from dkv_harness.load.options import flags
from dkv_harness.load.pages import page, results
from dkv_harness.load.verdict.failures import Disturbances
from dkv_harness.load.verdict.judging import Happened, judge
from dkv_harness.results import recording, repetitions
from dkv_harness.results.event_result import EventResult, EventWindow
from dkv_harness.results.kept_events import kept_rows
from dkv_harness.results.measurements import EventList

from tests.harness.compare.load_tests import judged, keep, load_test
from tests.loadtests.pages.outcomes import outcome

CRASHES = "kill leader; start all"
STALLS_S = [0.1, 0.2, 0.9, 0.3, 0.4, 0.1, 0.2, 0.3, 0.2, 0.6]


def plan_of(events=CRASHES, repeat=10, **options):
    given = flags.completed(None)
    vars(given).update(dkv_events=events, dkv_repeat=repeat, **options)
    return flags.plan_of(given)


def played(stalls_s=STALLS_S, required="", failing=()):
    """Each event lasts 2 s. Each kill stalls one write, which fails in the repetitions ``failing``."""
    plan = plan_of(repeat=len(stalls_s), dkv_require=required)
    plan = replace(plan, rate_per_s=None)
    windows = planned_windows(plan.schedule, 0)
    for place, window in enumerate(windows):
        window.from_s = window.at_s = window.done_s = 1 + 2 * place
        window.to_s = window.from_s + 2
    end_s = windows[-1].to_s
    requests = [(tenth / 10 + 0.005, 0.005, "POST", "set", "") for tenth in range(10 * end_s)]
    for repetition, (window, stall_s) in enumerate(zip(windows[1::2], stalls_s, strict=True), 1):
        requests.append((window.at_s + 0.01 + stall_s, stall_s, "POST", "set", "RESET" * (repetition in failing)))
    ledger = Ledger(0)
    ledger.keeps_requests = True
    for request in sorted(requests):
        ledger.note(*request)
    ledger.advance(end_s)
    return judge(ledger, Happened(windows, Disturbances(3, [end_s - 2])), plan)


@pytest.mark.parametrize(
    ("events", "repeat", "refusal"),
    [
        ("", 2, "repeats a list of events"),
        (CRASHES, 0, "expected a number from 1"),
        (CRASHES, 1001, "at most 1,000 times"),
        ("kill leader; at 9s start all", 2, "only the first event may have a time"),
        ("kill leader", 2, "add `start all`"),
        ("kill leader; start n1", 2, "add `start all`"),
        ("kill leader; start leader", 2, "add `start all`"),
        ("kill leader; restart follower", 2, "add `start all`"),
        ("kill n1; start n2", 2, "add `start all`"),
        ("stop n1,n2; start n1", 2, "add `start all`"),
        ("kill leader; stop follower; start any", 2, "'stop follower' would leave"),
        ("kill majority; start any", 2, "add `start all`"),
        ("pause follower; heal", 2, "add `resume all`"),
        ("pause leader; start all", 2, "add `resume all`"),
        ("pause leader; resume n1", 2, "add `resume all`"),
        ("pause leader; kill any; start all", 2, "add `resume all`"),
        ("pause n1; kill n1", 2, "add `start all`"),
        ("isolate leader; heal n1 n2", 2, "add `heal`"),
        ("add; leave follower; leave leader", 2, "would shrink each time"),
        ("add; leave minority", 2, "would shrink each time"),
        ("add; leave n1", 2, "n1 can leave the cluster only once"),
    ],
)
def test_a_list_that_cannot_be_repeated_is_refused(events, repeat, refusal):
    with pytest.raises(ValueError, match=refusal):
        plan_of(events, repeat)


@pytest.mark.parametrize("events", ["churn", "slow", "all", "busy", "transfer", "add"])
def test_the_named_lists_can_be_repeated(events):
    plan = plan_of(events, 3)
    assert len(plan.schedule) == 3 * len(plan.events)


@pytest.mark.parametrize(
    "events",
    [
        "kill n1,n2; start n2; restart n1",
        "kill leader; start any",
        "kill n1; start follower",
        "stop minority; start minority",
        "kill leader; restart all",
        "kill leader; roll",
        "pause leader; resume any",
        "pause leader; kill all; start all",
        "pause n1; restart n1",
        "isolate leader; heal",
    ],
)
def test_a_list_that_brings_its_nodes_back_can_be_repeated(events):
    assert plan_of(events, 2).schedule[-1].repetition == 2


@pytest.mark.parametrize(
    ("events", "warns"),
    [
        ("slow-disk follower 1s", True),
        ("slow-disk follower 1s; slow-disk follower 0ms", True),
        ("partition n1/n2,n3; heal n1 n2", True),
        ("flood batches", True),
        ("slow-disk follower 1s; heal", False),
        ("slow-disk follower 1s; slow-disk all 0ms", False),
        ("slow-link n1 n2 1s; slow-link n1 n2 0ms", False),
        ("slow-cpu leader 10%; restart all", False),
        ("app-slow web 1s; app-slow web 0ms", False),
        ("kill leader; start any", False),
        ("all", False),
        ("busy", False),
    ],
)
def test_a_repeated_fault_that_nothing_ends_gets_a_warning(events, warns):
    listed = plan_of(events, 2).events
    assert (len(repetition_warnings(listed, 2)), repetition_warnings(listed, 1)) == (warns, [])


def test_the_time_of_the_first_event_applies_once():
    assert [event.at_s for event in plan_of(f"at 9s {CRASHES}", 2).schedule] == [9, None, None, None]


def test_repetitions_are_refused_if_they_need_more_node_names_or_more_time():
    check_enough_names(plan_of("add; leave follower", 96).schedule, 4)
    with pytest.raises(ValueError, match="only 96 of 99 are left"):
        check_enough_names(plan_of("add; leave follower", 97).schedule, 4)
    flags.check_run_time(plan_of(), 4, 120)
    with pytest.raises(ValueError, match="takes about 104 s"):
        flags.check_run_time(plan_of(), 4, 60)


def test_each_event_has_one_row_with_the_distribution_of_its_stall_and_all_its_failures():
    verdict = played(failing=(2, 4))
    first, second = (line for line in verdict.table(0) if line[:1].isdigit())
    assert first.split()[:10] == ["1", "kill", "leader", "10", "250", "ms", "600", "ms", "900", "ms"]
    assert (first.split()[-1], second.split()[-1]) == ("2", "0")
    section = page.section(outcome(1).timeline, verdict.costs)
    assert section.count("<td>kill leader</td>") == 1
    (chart,) = repetitions.charts(verdict.event_rows)
    assert chart.rows[0][1].values == pytest.approx(sorted(1e3 * stall_s for stall_s in STALLS_S))


@pytest.mark.parametrize(
    ("required", "finding"),
    [
        ("1.stall<800ms", "was 900ms in event 1 of repetition 3"),
        ("stall<800ms", "was 900ms in event 1 of repetition 3"),
        ("1.failures=0", "was 1 in event 1 of repetition 9"),
    ],
)
def test_a_requirement_must_hold_in_every_repetition(required, finding):
    verdict = played(required=f"{required},2.stall<10ms", failing=(9,))
    assert [each.held for each in verdict.findings] == [False, True]
    assert finding in verdict.missed[0]
    assert not verdict.result.events[0].terms[required].held


@pytest.mark.parametrize(
    ("required", "value"), [("1.stall.p90<700ms", 600), ("events.stall.p50<1s", 0.2), ("1.write-stall.p99<1s", 0.9)]
)
def test_a_requirement_may_name_a_percentile_over_the_repetitions(required, value):
    verdict = played(required=required)
    assert (verdict.findings[0].value, verdict.held) == (pytest.approx(value), True)
    assert verdict.result.events[0].terms[required].value == pytest.approx(value)
    assert not missed_so_far(verdict.plan.terms, verdict.costs)
    assert "was 600ms" in played(required="1.stall.p90<500ms").missed[0]


def test_the_headline_has_each_median_and_one_warning_for_all_repetitions():
    verdict = played()
    headline = page.event_medians(verdict.event_rows)
    assert ("median stall 250 ms" in headline, "Event 2, start all" in headline) == (True, True)
    for number, row in enumerate(verdict.costs[1::2]):
        row.window.warnings = (f"WARNING: n{number} was slow",)
    assert [text for text in verdict.warnings if "was slow" in text] == ["event 1 in 10 repetitions: n0 was slow"]


def test_a_repetition_in_which_a_fleet_lost_nothing_counts_with_a_stall_of_zero():
    flag = {("flag", "FLEET"): 10}
    rare = {("lock", "FLEET"): 900, ("registration", "FLEET"): 800, ("lock", "GET"): 700}
    rows = [
        EventResult(EventWindow("kill leader", number=1, repetition=repetition), stalls_ms=stalls_ms)
        for repetition, stalls_ms in enumerate([flag, flag | rare, flag], 1)
    ]
    (summary,) = repetitions.summarised(rows)
    assert summary.stalls_by_name_ms == {"flag": 10, "FLEET lock": 0, "registration": 0, "GET lock": 700}


def test_a_requirement_names_an_event_of_the_list_and_no_repetition():
    with pytest.raises(ValueError, match="does not list"):
        plan_of(dkv_require="3.stall<1s")


def kept(path, stalls_s):
    verdict = played(stalls_s)
    listed = EventList(CRASHES, tuple(CRASHES.split("; ")), 2, False, False)
    run = load_test(events=verdict.result.events)
    definition = results.definition_of(flags.completed(None), verdict.plan, ())
    rows = tuple(kept_rows(listed, "dkv", 1, verdict.event_rows, 0))
    keep(path, replace(run, events=rows, manifest=run.manifest | {"definition": definition}))
    return recording.read(path)


def test_kept_runs_are_compared_by_their_medians_and_only_with_the_same_count(tmp_path):
    usual, outlier, slower, fewer = (
        kept(tmp_path / str(place), stalls_s)
        for place, stalls_s in enumerate([[0.1] * 3, [0.1, 1.5, 0.1], [0.9] * 3, [0.1] * 2])
    )
    codes = [comparison.compare(usual, other, Random(0)).exit_code for other in (outlier, slower, fewer)]
    assert codes == [0, 1, 2]
    assert "the events run 2 times" in settings.different_settings(usual, fewer)
    for row in (outlier.events[1].cost, outlier.results[0].events[0]):
        assert [each.stall_ms for each in (row, *row.repetitions)] == pytest.approx([100, 100, 1500, 100])


@pytest.mark.parametrize(
    ("stalls_s", "code"),
    [([0.1, 1.1, 0.1, 1.1, 0.15], 1), ([0.1, 0.1, 1.9, 0.1, 0.1], 0), ([0.1, 0.7, 0.1, 0.8, 0.2], 0)],
    ids=["two long stalls", "one may be chance", "two repeated elections"],
)
def test_the_tail_of_a_repeated_stall_is_judged(tmp_path, stalls_s, code):
    usual = kept(tmp_path / "a", [0.1, 0.1, 0.1, 0.15, 0.3])
    later = kept(tmp_path / "b", stalls_s)
    found = comparison.compare(usual, later, Random(0))
    assert [row.unit for row in found.rows if row.is_regression] == ["ms tail stall"] * code
    assert (found.exit_code, judged(usual, usual, later).exit_code) == (code, code)
