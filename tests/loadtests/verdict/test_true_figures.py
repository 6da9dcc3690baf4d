"""Each figure against a truth that is known: seeded scripts, and the edges of each definition."""

import math
from collections import Counter
from dataclasses import replace
from random import Random

import pytest
from dkv_harness.experiment.event_list import Event
from dkv_harness.load.counters.ledger import NAMES_MAX, Ledger
from dkv_harness.load.counters.requirement import parse_requirement
from dkv_harness.load.options.flags import Plan
from dkv_harness.load.verdict.judging import Happened, judge
from dkv_harness.load.verdict.verdict import Cause, Verdict
from dkv_harness.results import percentiles
from dkv_harness.results.load_record import Asked, LoadRecord, Observed

from tests.loadtests.scripted import END_S, EVENT_S, HAPPENED, TIMEOUT_S, Route, Script, drawn, played

BUY = Route("POST", "buy", 0.01, 0.1)
TRACK = Route("POST", "track", 0.01, 0.1)


def check(script: Script) -> None:
    first = script.routes[0]
    last = script.routes[-1]
    names = [f"{route.method} {route.name}" for route in (first, last)]
    terms = f"stall<1s,recovery<1s,max<1s,{names[0]}.rate>0,{names[0]}.failures=0,{names[0]}.p10<1s,{names[1]}.stall<1s"
    verdict = played(script, terms)
    stall_s, recovery_s, max_s, rate_per_s, failed, p10_s, last_stall_s = (each.value for each in verdict.findings)

    # Requests sample the outage, so each of its ends is known to within one of their periods.
    outage_s = pytest.approx(script.outage_s, abs=max(route.period_s + route.latency_s for route in script.broken))
    assert stall_s == outage_s
    assert last_stall_s == (outage_s if last in script.broken else pytest.approx(last.latency_s, rel=0.001))
    assert verdict.costs[1].stalled.split()[-1] in {route.name for route in script.broken}
    if script.broken == script.routes or script.is_open_loop or script.how != "hangs":
        assert recovery_s == outage_s
    else:  # One waiting user among others that are served may be within the tenth that is normal.
        assert recovery_s in (0, outage_s)

    usual_s = pytest.approx(max(route.latency_s for route in script.routes), rel=0.001)
    assert (
        max_s == {"hangs": outage_s, "refuses": usual_s, "times out": pytest.approx(TIMEOUT_S, rel=0.001)}[script.how]
    )
    assert p10_s == pytest.approx(first.latency_s, rel=0.001)

    failing_s = {"hangs": 0, "refuses": script.outage_s, "times out": script.outage_s - TIMEOUT_S}[script.how]
    waits = script.how == "times out" and not script.is_open_loop
    assert failed == pytest.approx(failing_s / (first.period_s + waits * (TIMEOUT_S - first.latency_s)), abs=1.2)
    unserved_s = failing_s if script.is_open_loop else script.outage_s
    assert rate_per_s * END_S == pytest.approx((END_S - unserved_s) / first.period_s, abs=2.2)


@pytest.mark.parametrize("first_seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (100, 200))])
def test_the_results_of_seeded_scenarios_match_their_known_true_values(first_seed: int) -> None:
    for seed in range(first_seed, first_seed + 100):
        check(drawn(seed))


@pytest.mark.parametrize("how", ["hangs", "refuses", "times out", "slows"])
def test_pauses_before_an_event_and_long_after_it_do_not_change_its_recovery_time(how: str) -> None:
    for seed in range(30):
        rng = Random(seed)
        script = drawn(seed)
        before = rng.uniform(0, 2), rng.uniform(0.3, 0.6)
        after = rng.uniform(EVENT_S + script.outage_s + 2.3, 9.5), rng.uniform(0.3, 0.9)
        script = replace(script, broken=script.routes, how=how, pauses=(before, after))
        (recovery,) = played(script, "recovery<1s").findings
        assert recovery.value == pytest.approx(script.outage_s, abs=0.26), seed


@pytest.mark.parametrize(
    ("pause", "recovery_s"),
    [((5, 0.8), 2.8), ((6, 0.8), 0.5), ((6, 1.3), 4.3), ((9, 0.8), 0.5), ((8.5, 1.3), math.inf)],
    ids=["soon", "later", "later and long", "at the end", "at the end and long"],
)
def test_a_short_pause_does_not_extend_the_recovery_time_after_two_seconds_of_normal_service(
    pause: tuple[float, float], recovery_s: float
) -> None:
    verdict = played(Script((BUY,), (BUY,), "hangs", 0.5, is_open_loop=True, pauses=(pause,)), "recovery<1s,stall<1s")
    assert [finding.value for finding in verdict.findings] == pytest.approx([recovery_s, pause[1]], abs=0.11)


def test_failures_extend_the_recovery_time_even_after_a_long_normal_period() -> None:
    (finding,) = judged("recovery<1s", (8, 0.01, "HTTP_503"), (8.01, 0.01, "HTTP_503")).findings
    assert finding.value == pytest.approx(5.02)


def test_a_rare_route_that_is_always_slow_does_not_extend_the_recovery_time() -> None:
    (finding,) = judged("recovery<1s", *((due_s, 0.2, "") for due_s in (1, 3.5, 5, 7))).findings
    assert finding.value == 0


def test_a_stall_of_one_route_is_reported_even_if_another_route_keeps_succeeding() -> None:
    verdict = played(Script((BUY, TRACK), (BUY,), "refuses", 6), "stall<3s,buy.stall<3s,track.stall<3s")
    assert [finding.value for finding in verdict.findings] == pytest.approx([6, 6, 0.01], abs=0.12)
    assert next(line for line in verdict.table(0) if line.startswith("1 ")).endswith("  buy")


@pytest.mark.parametrize("how", ["hangs", "refuses", "times out"])
@pytest.mark.parametrize("period_s", [0.02, 0.7])
@pytest.mark.parametrize(("outage_s", "recovery_s"), [(4, 4), (6.8, math.inf), (99, math.inf)])
def test_the_recovery_time_is_measured_correctly_with_a_single_user(
    how: str, period_s: float, outage_s: float, recovery_s: float
) -> None:
    routes = (replace(BUY, period_s=period_s),)
    (finding,) = played(Script(routes, routes, how, outage_s), "recovery<3s").findings
    assert finding.value == pytest.approx(recovery_s, abs=period_s)


def judged(required: str, *of_pay: tuple[float, float, str], others: str = "POST", **happened: object) -> Verdict:
    """Ten good requests a second by the method ``others``, and those of "pay": when due, how long, and the code."""
    plan = Plan(terms=parse_requirement(required), events=(Event("kill leader"),))
    ledger = Ledger(0)
    ledger.require(plan.terms)
    ledger.keeps_requests = True
    for tenth in range(100):
        ledger.note(tenth / 10 + 0.01, 0.01, others, "track", "")
    for due_s, took_s, code in of_pay:
        ledger.note(due_s + took_s, took_s, "POST", "pay", code)
    ledger.advance(END_S)
    return judge(ledger, replace(HAPPENED, **happened), plan)


@pytest.mark.parametrize(
    ("others", "failed_s", "stall_s"),
    [("POST", [3], 0.3), ("GET", [3], 0.3), ("POST", [3, 3.3], 0.6), ("POST", [3, 5, 7], 6.01)],
    ids=["once", "once, and the only write", "and its retry", "at each use"],
)
def test_a_rare_request_name_counts_as_stalled_only_while_its_requests_fail(
    others: str, failed_s: list, stall_s: float
) -> None:
    failures = [(due_s, 0.3, "HTTP_503") for due_s in failed_s]
    (finding,) = judged("stall<1s", (1, 0.01, ""), *failures, (9, 0.01, ""), others=others).findings
    assert finding.value == pytest.approx(stall_s)


@pytest.mark.parametrize("others", ["GET", "POST"])
def test_a_request_that_is_frequent_only_at_the_start_is_treated_as_rare_when_measuring_stalls(others: str) -> None:
    logins = [(user / 50, 0.01, "") for user in range(50)]
    (finding,) = judged("stall<1s", *logins, (4, 0.3, "HTTP_503"), (9, 0.01, ""), others=others).findings
    assert finding.value == pytest.approx(0.3)


@pytest.mark.parametrize(
    ("required", "warns"),
    [
        ("stall<1s", False),
        ("stall<50ms", True),
        ("write-stall<1s", True),
        ("pay.stall<3s", True),
        ("pay.stall<5s", False),
    ],
)
def test_a_stall_requirement_warns_if_requests_are_too_far_apart_to_test_it(required: str, warns: bool) -> None:
    verdict = judged(required, (4, 0.01, ""), (8, 0.01, ""), others="GET")
    assert verdict.held
    assert (f"WARNING: {required} was not tested in event 1" in str(verdict.conclusion())) is warns


def test_a_stall_requirement_warns_if_the_application_sent_no_request_to_the_cluster() -> None:
    (warning,) = judged("p99<1s,stall<1s", unused_cluster="at all").warnings
    assert warning == "stall<1s was not tested: the application sent this cluster no request at all"


@pytest.mark.parametrize(
    ("required", "failed_s", "held"),
    [
        ("failures<3%", [0.1, 0.2], True),
        ("pay.failures<3", [0.1, 0.2], True),
        ("track.failures<3", [0.1, 0.2], False),
        ("events.failures<3", [0.1, 0.2], True),
        ("events.failures<3", [0.1, 0.2, 0.3], False),
        ("events.failures<3%", [0.1, 0.2], False),
        ("1.failures<3", [0.1, 0.2], False),
        ("1.failures<3", [5, 9], True),
        ("1.failures<3", [5, 9.9], False),
        ("p99<1s", [5, 9], False),
    ],
)
def test_a_requirement_excuses_only_the_failures_of_its_request_name_and_time_interval(
    required: str, failed_s: list, held: bool
) -> None:
    assert judged(required, *((due_s, 0.01, "HTTP_503") for due_s in failed_s)).held is held


def test_timeouts_still_raise_a_latency_percentile_despite_many_fast_refusals() -> None:
    verdict = judged("p99<1s,events.p99<1s", *[(4, 2, "TIMEOUT")] * 3, *[(4, 0.001, "BUSY")] * 500)
    assert [finding.value for finding in verdict.findings] == pytest.approx([2, 2], rel=0.001)


def test_a_latency_of_many_minutes_is_not_clamped() -> None:
    assert judged("max<5m", (4, 600, "")).findings[0].value == pytest.approx(10, rel=0.001)


def test_adding_unanswered_requests_never_lowers_a_percentile_or_the_mean() -> None:
    rng = Random(1)
    for _ in range(100):
        times = sorted(rng.choices(range(1, 50), k=10))
        answers = Counter(times)
        waits = Counter[int]()
        before = [times[4], times[8], times[9], sum(times) / 10]
        for _ in range(10):
            now = [
                *(percentiles.percentile(at, answers, waits) for at in (50, 90, 100)),
                percentiles.mean(answers, waits),
            ]
            assert all(new >= old if waits else new == old for new, old in zip(now, before, strict=True))
            before = now
            waits[rng.randrange(1, 100)] += rng.randrange(1, 5)


def test_requests_before_the_measurement_count_only_in_requirements_on_their_request_name() -> None:
    ledger = Ledger(0)
    for _ in range(98):
        ledger.note(1, 0.002, "PUT", "seed", "")
    ledger.begin(2)
    ledger.note(3, 0.5, "GET", "look", "")
    ledger.note(3, 0.001, "GET", "look", "BUSY")
    ledger.advance(4)
    ledger.close()
    ledger.note(6, 3, "GET", "look", "")
    ledger.advance(6)
    plan = Plan(terms=parse_requirement("rate>1,failures<5%,p50<1s,max<1s,seed.max<1s"))
    values = [finding.value for finding in judge(ledger, Happened(), plan).findings]
    assert values == pytest.approx([0.5, 100 / 3, 0.5, 3, 0.002], rel=0.001)


def test_a_success_without_a_response_time_counts_in_throughput_but_not_in_latency() -> None:
    ledger = Ledger(0)
    for took_s in (None, None, None, 0.002):
        ledger.note(1, took_s, "WS", "tick", "")
    ledger.advance(2)
    assert (ledger.window.rate_per_s, ledger.window.latencies.percentile_ms(50)) == (2, 2)


def test_each_http_method_of_a_request_name_has_its_own_row() -> None:
    routes = (BUY, replace(BUY, method="GET"))
    lines = played(Script(routes, (), "hangs", 0), "max<1s").window.latencies.lines(END_S)
    assert [line.split("  ")[0] for line in lines[1:4]] == ["GET buy", "POST buy", "all"]


def test_the_number_of_distinct_failure_codes_is_bounded() -> None:
    verdict = judged("max<1s", *((4, 0.01, f"order {number} is lost") for number in range(300)))
    failures = verdict.window.latencies.failures
    assert (len(failures), failures.total()) == (NAMES_MAX + 1, 300)


@pytest.mark.parametrize(
    ("required", "wanted_users", "stopped_s", "causes", "warnings"),
    [
        ("max<1s", True, 1, {Cause.USERS_STOPPED}, 0),
        ("", True, 1, set(), 1),
        ("max<1s", False, 1, set(), 0),
        ("max<1s", True, 9, set(), 0),
    ],
)
def test_the_verdict_reports_missing_load_if_all_users_stop_early(
    required, wanted_users, stopped_s, causes, warnings
) -> None:
    ledger = Ledger(0)
    ledger.note(1, 0.01, "GET", "look", "")
    ledger.advance(END_S)
    plan = Plan(terms=parse_requirement(required) if required else ())
    asked = Asked(run_time_s=END_S if wanted_users else None, flags=("--dkv-require",) if required else ())
    observed = Observed(measured_s=END_S, idle_s=END_S - stopped_s)
    verdict = judge(ledger, Happened(load=LoadRecord(asked, observed)), plan)
    assert (verdict.causes, len(verdict.warnings)) == (causes, warnings)
