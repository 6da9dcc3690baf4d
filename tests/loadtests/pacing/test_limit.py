"""The search for the highest rate, on a cluster that is a formula."""

import pytest
from dkv_harness.generators.schedule import RATE_PER_S_MAX
from dkv_harness.load.counters.requirement import parse_requirement
from dkv_harness.load.counters.window import Window
from dkv_harness.load.options.flags import Plan
from dkv_harness.load.pacing import limit
from dkv_harness.load.pacing.limit import Step
from dkv_harness.load.verdict import screen
from dkv_harness.results.causes import Diagnosis, Limiter, NodeProfile

from tests.loadtests.ledgers import verdict_of

TERMS = parse_requirement("p99<20ms")


def second(answered: int, micros: int) -> Window:
    window = Window(0)
    window.ended_s = 1
    window.latencies.add({"counts": [("kv:get", "", [(micros, answered)])], "failures": []})
    return window


def searched(capacity: int) -> list[Step]:
    steps, rate = [], limit.FIRST_PER_S
    while rate is not None:
        assert len(steps) < 20, "the search must end"
        steps.append(limit.judged(rate, second(rate, 1_000 if rate <= capacity else 50_000), TERMS))
        rate = limit.next_rate(steps)
    return steps


@pytest.mark.parametrize("capacity", [300, 499, 500, 999, 1_000, 7_777, 26_000, 900_000])
def test_the_found_maximum_rate_is_just_below_the_true_capacity(capacity: int) -> None:
    assert capacity / limit.GAP <= limit.best(searched(capacity)).rate_per_s <= capacity


def test_the_search_doubles_the_rate_until_a_step_fails_and_then_bisects() -> None:
    steps = searched(2_600)
    assert [step.rate_per_s for step in steps] == [500, 1_000, 2_000, 4_000, 3_000, 2_500, 2_750, 2_625]
    assert limit.conclusion(steps) == "limit: 2,500 requests per second held, 2,625 did not"
    assert (
        "ended before the search did" in verdict_of(Plan(500, finds_limit=True), Window(0), steps=steps[:3]).warnings[0]
    )


def test_the_search_ends_at_the_maximum_rate_that_can_be_requested() -> None:
    assert searched(10**9)[-1].rate_per_s == RATE_PER_S_MAX


@pytest.mark.parametrize(
    ("capacity", "text", "code"), [(0, "p99<20ms", 1), (2_600, "rate>2000", 0), (2_600, "rate>3000", 1)]
)
def test_the_exit_code_says_whether_the_found_maximum_rate_meets_the_requirement(
    capacity: int, text: str, code: int
) -> None:
    verdict = verdict_of(Plan(500, parse_requirement(text), finds_limit=True), Window(0), steps=searched(capacity))
    assert verdict.exit_code == code


def test_a_minimum_rate_requirement_does_not_fail_search_steps_below_that_rate() -> None:
    assert limit.judged(500, second(500, 1_000), parse_requirement("rate>2000")).missed == ()


def test_a_search_step_fails_if_too_few_requests_are_answered_even_with_low_latency() -> None:
    assert limit.judged(500, second(300, 1_000), TERMS).missed == ("only 300 per second were answered",)


@pytest.mark.parametrize(("code", "pause_s"), [("UNANSWERED", 0), ("TIMEOUT", 5)])
def test_the_next_step_is_delayed_after_requests_that_timed_out(code: str, pause_s: float) -> None:
    afterwards = Window(1)
    afterwards.latencies.failed("kv:set", code)
    assert limit.pause_s([second(500, 2_000), afterwards], 5) == pause_s


@pytest.mark.parametrize(("peak_per_s", "rates"), [(500, [500, 250]), (460, [500, 250]), (440, [250, 250])])
def test_a_failed_search_step_is_repeated_once_if_it_nearly_reached_its_target_rate(
    peak_per_s: int, rates: list[int]
) -> None:
    step = limit.judged(500, second(400, 50_000), TERMS, peak_per_s)
    assert [limit.next_rate([step]), limit.next_rate([step, step])] == rates


@pytest.mark.parametrize(
    ("running", "waiting", "machine", "late_s", "cause"),
    [
        (0.3, 0.0, 0.5, 0.001, "the cluster"),
        (0.3, 0.0, 1.0, 0.001, "the cluster"),
        (0.85, 0.15, 1.0, 0.001, "the load generator, which took 85%"),
        (0.5, 0.4, 0.5, 0.001, "the load generator, which took 50% of a core and waited for one 40%"),
        (0.3, 0.0, 0.5, 0.04, "the load generator, whose lateness"),
        (0.5, 0.4, 0.98, 0.04, "the machine, whose cores were 98% busy"),
    ],
)
def test_the_search_diagnoses_the_bottleneck_from_cpu_use_and_delays_in_sending(
    running: float, waiting: float, machine: float, late_s: float, cause: str
) -> None:
    worker = Window(0)
    worker.cpu_s |= {"idle": 0.1, "busy": running}
    worker.core_wait_s["busy"] = waiting
    worker.machine_busy_s["busy"] = machine
    worker.sent(late_s)
    steps = searched(2_600)
    steps[-1].window.add(worker.encode())
    assert limit.limited_by(steps).startswith(cause)


@pytest.mark.parametrize(
    ("usual_ms", "in_flight", "can_add", "cause"),
    [
        pytest.param(1, 1, False, "the users' number", id="a fixed count"),
        pytest.param(900, 1_000, False, "the users' number", id="all users wait for a distant cluster"),
        pytest.param(1, 1_000, False, "the cluster", id="all users wait for a full cluster"),
        pytest.param(1, 300, True, "the cluster", id="a full cluster takes users faster than they are added"),
        pytest.param(1, 20, True, "the load generator", id="late at a quick cluster"),
    ],
)
def test_the_search_names_the_bottleneck_when_requests_wait_for_a_free_user(
    usual_ms: int, in_flight: int, can_add: bool, cause: str
) -> None:
    window = second(1_000, 2_000_000)
    for _ in range(in_flight):
        window.latencies.waiting("kv:get", 2)
    if can_add:
        window.sent(1.5)
    else:
        window.counts["queued"] = 1_000
    terms = parse_requirement("p99<1s")
    steps = [limit.judged(1_000, second(1_000, usual_ms * 1_000), terms), limit.judged(1_062, window, terms)]
    assert limit.limited_by(steps).startswith(cause)


@pytest.mark.parametrize(("running", "cause"), [(0.13, "the users' number"), (0.7, "the machine")])
def test_too_few_users_are_named_as_the_bottleneck_even_on_a_fully_loaded_machine(running: float, cause: str) -> None:
    steps = searched(2_600)
    window = steps[-1].window
    window.counts["queued"] = 2_000
    window.cpu_s[""] = running
    window.core_wait_s[""] = 0.24
    window.machine_busy_s[""] = 0.96
    assert limit.limited_by(steps).startswith(cause)


@pytest.mark.parametrize(
    ("required", "failed", "cause"),
    [
        ("p99<20ms", 1, "the cluster: too many requests failed"),
        ("scan.p99<20ms", 1, "the cluster: too many requests failed"),
        ("scan.p99<20ms", 0, "the requirement: scan.p99<20ms (nothing to measure)"),
        ("scan.failures<1%", 0, "the requirement"),
        ("/failures.p50<1ms", 0, "the requirement: no rate can meet it"),
    ],
)
def test_failures_are_named_as_the_limiting_cause_only_if_requests_failed(
    required: str, failed: int, cause: str
) -> None:
    window = second(1, 1_000)
    window.latencies.succeeded("/failures", 0.002)
    for _ in range(failed):
        window.latencies.failed("kv:scan", "FORBIDDEN")
    step = limit.judged(1, window, parse_requirement(required))
    assert limit.limited_by([step]).startswith(cause)


@pytest.mark.parametrize(
    ("required", "failed", "held"),
    [
        ("p99<20ms", 1, True),
        ("p99<20ms", 3, False),
        ("p99<20ms", 1_000, False),
        ("get.failures=0", 1_000, False),
        ("set.failures<=100%", 1_000, True),
        ("failures<40%", 1_000, True),
    ],
)
def test_a_search_step_tolerates_one_failure_in_a_thousand_by_default(required: str, failed: int, held: bool) -> None:
    window = second(2_000, 1_000)
    window.latencies.add({"failures": [("kv:set", "", [("STORE_FULL", failed)])]})
    assert (not limit.judged(2_000 + failed, window, parse_requirement(required)).missed) is held


def test_the_search_steps_are_in_the_saved_results_but_not_printed_twice() -> None:
    verdict = verdict_of(Plan(500, TERMS, finds_limit=True), Window(0), steps=searched(2_600))
    assert limit.HEAD in verdict.figures("", ())
    assert limit.HEAD not in screen.fitted(verdict.ranked_figures("", ()), 99, is_kept=True)


@pytest.mark.parametrize(
    ("fastest_ms", "answered", "cause", "limited_by"),
    [
        pytest.param(151, 1, Limiter.OTHER_PROGRAMS, "the requirement", id="distant nodes"),
        pytest.param(80, 1, Limiter.DISK, "the requirement", id="most writes wait for two flushes"),
        pytest.param(2, 1, Limiter.OTHER_PROGRAMS, "the machine", id="only a busy machine"),
        pytest.param(151, 0.4, Limiter.UNCLEAR, "the machine", id="overloaded at every rate"),
    ],
)
def test_an_unattainable_latency_requirement_is_not_blamed_on_a_busy_machine(fastest_ms, answered, cause, limited_by):
    terms = parse_requirement("p99<100ms,failures=0")
    steps = []
    for rate_per_s in (400, 200, 100, 50, 25):
        window = second(int(answered * rate_per_s), 190_000)
        window.latencies.succeeded("kv:get", fastest_ms / 1e3)
        window.cpu_s[""] = 0.1
        window.core_wait_s[""] = 0.5
        window.machine_busy_s[""] = 1
        steps.append(limit.judged(rate_per_s, window, terms))
    sentence = limit.limited_by(steps, terms, Diagnosis(cause))
    assert sentence.startswith(limited_by)
    assert sentence.endswith("--dkv-require 'p99<400ms,failures=0'" if limited_by == "the requirement" else "--cpu`")


@pytest.mark.parametrize(
    ("cause", "node_cpu", "named"),
    [
        (Limiter.NODE_CPU, 0.08, "the cluster: n1 used 8% of a core, and can use 8%"),
        (Limiter.NODE_CPU, 0.02, "the machine, whose"),
        (Limiter.LOAD_GENERATOR, 0.02, "the load generator: as measured"),
        (Limiter.OTHER_PROGRAMS, 0.02, "the machine: as measured"),
    ],
)
def test_the_limit_agrees_with_the_cause_and_says_why_the_light_generator_was_not_used(cause, node_cpu, named):
    steps = searched(2_600)
    window = steps[-1].window
    window.cpu_s[""], window.core_wait_s[""], window.machine_busy_s[""] = 0.5, 0.4, 1
    window.nodes = {"n1": NodeProfile(cpu=node_cpu, cpu_limit=0.08)}
    sentence = limit.limited_by(steps, (), Diagnosis(cause, "as measured"), "it runs no YCSB workload")
    assert sentence.startswith(named)
    assert sentence.endswith("because it runs no YCSB workload") is not named.startswith("the cluster")
