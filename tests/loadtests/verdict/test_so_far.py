"""A running test says that it is failing as soon as that is certain, and no sooner."""

from dataclasses import replace

import pytest
from dkv_harness.load.counters.guarantees import LATE, LOCK_LOST, TWO_LEADERS
from dkv_harness.load.counters.ledger import Ledger
from dkv_harness.load.events.running_table import RunningTable
from dkv_harness.load.verdict import so_far
from dkv_harness.results.event_result import EventWindow
from dkv_harness.results.fleet_rows import FLAG, LOCK, METHOD

from tests.loadtests.verdict.plans import plan_of

LASTING = [EventWindow("quiet", 1, 1, 5), EventWindow("pause all", 5, 5.25), EventWindow("resume all")]
LOST = "guarantee MISSED: the leader lost its lock: lock failed 2 times with LOCK_LOST, first in event 1"


def missed(code, plan, windows=LASTING):
    """Return the lines of a test in which the lock has failed twice with this code."""
    ledger = Ledger(0)
    ledger.keeps_requests = True
    ledger.require(plan.terms)
    for step in range(60):
        ledger.note(step / 10, 0.01, METHOD, FLAG, "")
    for at_s in (6, 7):
        ledger.note(at_s, 0.01, METHOD, LOCK, code)
    ledger.advance(8)
    return so_far.missed(ledger, plan, RunningTable(ledger).rows(windows, 8))


@pytest.mark.parametrize(
    ("code", "required", "expected"),
    [
        (LOCK_LOST, "", LOST),
        (LOCK_LOST, "lock.failures<3", ""),
        (LOCK_LOST, "lock.failures<2", "requirement MISSED: lock.failures<2 (was 2)"),
        (LOCK_LOST, "events.failures<3", ""),
        (LOCK_LOST, "events.failures=0", "requirement MISSED: events.failures=0 (was 2 in event 1)"),
        (LOCK_LOST, "failures<1%,events.failures<1%", ""),
        (TWO_LEADERS, "lock.failures<3", "guarantee MISSED: two instances held the lock at once"),
        (LATE, "", ""),
        (LATE, "failures=0", "requirement MISSED: failures=0 (was 2)"),
        ("", "failures=0,expiry.failures=0,events.failures=0", ""),
    ],
)
def test_a_running_test_fails_for_a_broken_guarantee_or_too_many_failures(code, required, expected):
    lines = missed(code, plan_of(required))
    assert [line[: len(expected)] for line in lines] == ([expected] if expected else [])


def test_a_guarantee_can_be_broken_without_any_event():
    (line,) = missed(LOCK_LOST, plan_of(), [])
    assert line.startswith("guarantee MISSED: the leader lost its lock")


def test_the_failures_of_one_step_do_not_fail_a_running_search():
    assert not missed(LATE, replace(plan_of("failures=0"), finds_limit=True))
