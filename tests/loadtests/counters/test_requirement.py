"""What can be required, what is refused, and the exit code that follows."""

import pytest
from dkv_harness.load.counters.latency import Latencies
from dkv_harness.load.counters.requirement import check_names, judge, parse_requirement, verdict_lines
from dkv_harness.load.counters.window import Window
from dkv_harness.load.options.flags import Plan

from tests.loadtests.ledgers import verdict_of


def measured() -> Window:
    """In 10 s: gets of 1 to 990 µs, eight sets of 30 ms, and two sets that failed."""
    window = Window(0)
    window.ended_s = 10
    for micros in range(1, 991):
        window.latencies.succeeded("kv:get", micros / 1e6)
    for _ in range(8):
        window.latencies.succeeded("kv:set", 0.030)
    for _ in range(2):
        window.latencies.failed("kv:set", "NO_LEADER")
    window.failed_at[5, True] = 2
    return window


@pytest.mark.parametrize(
    ("held", "missed"),
    [
        ("p50<500us", "p50<499us"),
        ("p50<=499µs", "p50<=498µs"),
        ("p99 < 1 ms", "p99.5<1ms"),
        ("max<0.031s", "max<.029s"),
        ("mean<0.74ms", "mean<0.72ms"),
        ("get.max<1ms", "set.p50<1ms"),
        ("failures<=0.2%", "failures<0.2%"),
        ("failures<3", "failures<2"),
        ("get.failures=0", "failures=0"),
        ("set.failures<21%", "set.failures<19%"),
        ("rate>99", "rate>=100/s"),
        ("get.rate>=99", "scan.p99<1s"),
    ],
)
def test_each_kind_of_requirement_term_can_be_met_and_missed(held: str, missed: str) -> None:
    findings = judge(parse_requirement(f"{held}, {missed}"), measured().latencies, 10)
    assert [finding.held for finding in findings] == [True, False]


def test_missed_requirements_are_listed_last_with_their_measured_values() -> None:
    findings = judge(parse_requirement("max<20ms,failures<0.1%,rate>50"), measured().latencies, 10)
    assert verdict_lines(findings) == [
        "requirement held: rate>50 (was 99.8)",
        "requirement MISSED: max<20ms (was 30.0ms), failures<0.1% (was 0.200%)",
    ]


@pytest.mark.parametrize("text", ["p99<1s", "failures<1%", "failures=0", "rate>0"])
def test_a_run_without_requests_misses_every_requirement(text: str) -> None:
    assert not judge(parse_requirement(text), Latencies(), 10)[0].held


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("p99", "is not a comparison"),
        ("p99<1ms,", "is not a comparison"),
        ("p99<-1ms", "is not a comparison"),
        ("p99<20", "written as 500ms"),
        ("p99>20ms", "the longest time"),
        ("p99<0ms", "the longest time"),
        ("p999<20ms", "unknown metric"),
        ("speed>3", "unknown metric"),
        ("rate<2000", "the minimum"),
        ("rate>2k", "the minimum"),
        ("failures<0%", "the most that may fail"),
        ("failures=3", "the most that may fail"),
        ("put.p99<1ms", "no kind of request"),
    ],
)
def test_a_malformed_or_unsatisfiable_requirement_is_refused(text: str, told: str) -> None:
    with pytest.raises(ValueError, match=told):
        check_names(parse_requirement(text))


@pytest.mark.parametrize(
    ("text", "on_error", "code"),
    [
        ("failures<1%", 1, 0),
        ("p99<1s", 1, 1),
        ("p99<1s", 0, 0),
        ("get.failures=0", 7, 7),
        ("failures<1%,max<1ms", 7, 7),
        ("failures<1%,max<1ms", 0, 1),
    ],
)
def test_failed_requests_fail_the_run_unless_a_requirement_or_an_option_allows_them(
    text: str, on_error: int, code: int
) -> None:
    verdict = verdict_of(Plan(terms=parse_requirement(text)), measured(), code_on_error=on_error)
    assert (verdict.exit_code, verdict.conclusion()[-1]) == (code, "verdict: FAILED" if code else "verdict: PASSED")
