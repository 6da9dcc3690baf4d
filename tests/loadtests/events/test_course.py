"""When a quiet window is repeated, and how long the load goes on after a list that ends at 10 s."""

import math
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from dkv_harness.load.counters.ledger import Ledger, Users, Wait
from dkv_harness.load.verdict.failures import Disturbances
from dkv_harness.load.verdict.judging import judge

from tests.loadtests.verdict.plans import RESTART, plan_of


@pytest.mark.parametrize(
    ("required", "answered_s", "ended_s", "held"),
    [
        ("", 10, 10, True),
        ("", 10.5, 10.5, True),
        ("", math.inf, 25, False),
        ("failures=0", math.inf, 11.25, False),
        ("rate>0.2", 11, 11, False),
        ("rate>0.1", 11, 11, True),
    ],
)
def test_the_load_continues_after_the_last_event_until_open_requests_succeed_or_fail(
    monkeypatch: pytest.MonkeyPatch, required: str, answered_s: float, ended_s: float, held: bool
) -> None:
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.events import course

    def collect() -> None:
        now_s = ledger.window.ended_s = sum(slept_s)
        ledger.note(now_s, 0.01, "GET", "other", "")  # The load of the wait must make up for no missed term.
        begun_s = [now_s, 9] if now_s < answered_s else [now_s]
        ledger.users["only"] = Users([Wait(at_s, now_s - at_s, "GET", "look") for at_s in begun_s])

    ledger, plan, slept_s = Ledger(0), plan_of(required, "listed"), [10.0]
    ledger.keeps_requests, ledger.abandoned = True, [Wait(3, 0.01, "GET", "look")]
    ledger.note(2, 0.01, "GET", "look", "")
    monkeypatch.setattr(course, "sleep", slept_s.append)
    monkeypatch.setattr(course, "time", SimpleNamespace(monotonic=lambda: sum(slept_s)))
    monkeypatch.setattr(course.CLOCK, "now_s", lambda: sum(slept_s))
    run = SimpleNamespace(environment=None, offer=None, ledger=ledger, plan=plan, collect=collect, say=print)
    run.options = SimpleNamespace(dkv_event_time=0.5)
    events = SimpleNamespace(windows=RESTART.windows, error="", run_in_process=lambda *_: None)
    events.disturbances = lambda _: Disturbances(4.75, [6])
    course.Course(run, events, None)._run_events_and_wait(0)
    assert (sum(slept_s), judge(ledger, RESTART, plan).held) == (ended_s, held)


@pytest.mark.parametrize(
    ("strained", "lowerings", "rates", "has_events"),
    [(0, 0, [500], True), (1, 0, [500, 500], True), (2, 0, [500, 500], False), (2, 3, [500, 500, 200], True)],
)
def test_the_baseline_measurement_is_repeated_once_if_it_was_overloaded(
    monkeypatch, strained, lowerings, rates, has_events
) -> None:
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.events import course

    monkeypatch.setattr(course, "sleep", lambda _: None)
    offered = []
    run = MagicMock(ledger=Ledger(0), plan=plan_of("", "listed"), options=SimpleNamespace(dkv_event_time=4))
    run.tasks.spawn = lambda _, rate_at: offered.append(rate_at(0)) or MagicMock()
    events = MagicMock()
    followed = course.Course(run, events, None)
    followed._rate_to_try = lambda _: 200 if len(offered) <= strained else None
    followed._events_at(500, lowerings)
    assert (offered, events.run_in_process.called) == (rates, has_events)
    assert followed.trouble.endswith("try --dkv-rate 200") is not has_events
    assert run.environment.stats.reset_all.called is (200 in rates), "a mere repeat must drop no failure"
