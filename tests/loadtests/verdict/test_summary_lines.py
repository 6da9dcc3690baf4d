"""Every line of a test's summary, against numbers that are calculated here from its log of requests."""

import math
import re
from dataclasses import replace
from random import Random

import pytest
from dkv_harness.load.counters.ledger import Ledger
from dkv_harness.load.counters.resources import Quantity, Reading
from dkv_harness.load.verdict import profile_text
from dkv_harness.load.verdict.judging import judge
from dkv_harness.results.event_table import LEGEND

from tests.loadtests.verdict.plans import RESTART, plan_of

SECONDS = 12
RATE_PER_S = 200
NODES = ("a", "b")
NUMBER = r"([\d,.]+(?: ?(?:µs|ms|s)\b)?)"
"""What ``#`` stands for in an expected line. A time is compared in seconds."""


def node_of(request):
    return NODES[round(request.began_s * RATE_PER_S) % 3 == 0]


def played(seed, required, *, folds):
    """A restart at 5 s stalls all requests, or fails some writes. Return the log and the printed lines."""
    rng = Random(seed)
    plan = replace(plan_of(required, "listed"), rate_per_s=RATE_PER_S)
    ledger = Ledger(0)
    ledger.keeps_requests = True
    ledger.require(plan.terms)
    ledger.closed_s = SECONDS
    for number in range(SECONDS * RATE_PER_S):
        due_s = number / RATE_PER_S + 0.001
        name = "kv:set" if number % 4 == 0 else "kv:get"
        took_s = rng.uniform(0.005, 0.008) + (5.7 - due_s if 5 < due_s < 5.7 else 0)
        code = "BUSY" if name == "kv:set" and 5 < due_s < 5.2 else ""
        node = NODES[number % 3 == 0]
        ledger.note(due_s + took_s, took_s, "POST", name, code, node=node)
        ledger.window.sent(took_s / 100)
        if not code:
            ledger.timeline.shares.answered(node, due_s + took_s)
    ledger.window.empty["get"] = 90
    ledger.window.cpu_s[""] = 3
    for at_s in (0, SECONDS):
        ledger.used(
            at_s, {}, [Reading(Quantity.CPU, at_s / 10, at_s, "a"), Reading(Quantity.FSYNC, at_s, 500 * at_s, "a")]
        )
    ledger.advance(SECONDS)
    log = ledger.log.requests()
    if folds:
        list(ledger.fold(SECONDS, RESTART.windows))
    verdict = judge(ledger, RESTART, plan)
    shares = ledger.timeline.shares.lines(NODES, {}, profile_text.tails(verdict.result))
    return log, [*verdict.figures("dkv", shares), *verdict.table(0), *verdict.conclusion()]


def good(requests):
    return [each for each in requests if not each.code]


def kinds(requests):
    """Return the writes and the reads."""
    return [[each for each in requests if each.is_write == is_write] for is_write in (True, False)]


def percentile_s(requests, per_cent):
    """Return the least time that this share has met. A failure counts against the times that it has outlasted."""
    answers_s = sorted(each.took_s for each in good(requests))
    waits_s = [each.took_s for each in requests if each.code]
    for within, took_s in enumerate(answers_s, 1):
        if 100 * within >= per_cent * (len(answers_s) + sum(wait_s > took_s for wait_s in waits_s)):
            return took_s
    return sorted(waits_s, reverse=True)[math.floor(100 * len(answers_s) / per_cent) - len(answers_s)]


def stall_s(requests):
    stalls_s = [each.took_s for each in requests]
    for failure in (each for each in requests if each.code):
        served_s = min(each.ended_s for each in good(requests) if each.began_s > failure.began_s)
        stalls_s.append(served_s - failure.began_s)
    return max(stalls_s)


def of_requests(log):
    writes, reads = kinds(log)
    yield "dkv, #, open loop, # per second offered", float(SECONDS), len(log) // SECONDS
    yield ("name succeeded per s p50 p90 p99 p99.9 max",)
    for name, own in (("kv:get", reads), ("kv:set", writes), ("all", log)):
        rate_per_s = sum(each.ended_s <= SECONDS for each in good(own)) / SECONDS
        yield name + " #" * 7, len(good(own)), rate_per_s, *(percentile_s(own, at) for at in (50, 90, 99, 99.9, 100))
    outside = sum(each.ended_s > SECONDS for each in log)
    yield "the throughput excludes # successful request outside the measured period", outside
    yield ("failed requests code",)
    yield "kv:set # BUSY", len(log) - len(good(log))
    yield "# of # gets (#%) found no value, and count as successes", 90, len(reads), 100 * 90 / len(reads)
    yield ("answered by requests share first 5 s last 5 s read p99 write p99",)
    for node in NODES:
        own = [each for each in good(log) if node_of(each) == node]
        periods = [
            [each for each in good(log) if first <= each.ended_s < end] for first, end in ((0, 13), (0, 5), (8, 13))
        ]
        shares = [100 * sum(node_of(each) == node for each in period) / len(period) for period in periods]
        yield f"{node} # #% #% #% # #", len(own), *shares, *(percentile_s(kind, 99) for kind in reversed(kinds(own)))
    late_s = sorted(each.took_s / 100 for each in log)[len(log) * 99 // 100 - 1]
    yield "load generator: Locust's users, #% of a core; 99% of the requests were sent within # of schedule", 25, late_s


def of_cause():
    yield ("cause: the event restart n1, which had the longest stall",)
    yield "busiest node a: CPU #%, fsync #", 10, 0.002


def of_events(log):
    def figures(from_s, to_s):
        own = [each for each in log if from_s <= each.began_s < to_s]
        slow = [100 * sum(bool(each.code) or each.took_s > 0.05 for each in kind) / len(kind) for kind in kinds(own)]
        stalled = max(kinds(own), key=stall_s)[0].route[0]
        return stalled, [*map(stall_s, kinds(own)), *slow, percentile_s(own, 99)]

    def rate_per_s(from_s, to_s):
        return sum(from_s <= each.ended_s < to_s for each in good(log)) / (to_s - from_s)

    failed = len(log) - len(good(log))
    recovery_s = max(each.ended_s for each in log if each.took_s > 2 * 0.008) - 5
    yield ("stall slow % longest",)
    yield ("event at writes reads writes reads p99 per s recovery failures stall",)
    stalled, numbers = figures(0, 1)
    yield f"warm-up # # # # # – 0 {stalled}", *numbers
    stalled, numbers = figures(1, 4.75)
    yield f"quiet 1.0 s # # # # # # 0 {stalled}", *numbers, rate_per_s(1, 4.75)
    stalled, numbers = figures(4.75, 11)
    yield f"1 restart n1 5.0 s # # # # # # # # {stalled}", *numbers, rate_per_s(4.75, 11), recovery_s, failed
    stalled, numbers = figures(11, SECONDS)
    yield f"rest # # # # # – 0 {stalled}", *numbers
    yield (LEGEND,)
    yield "failures in event 1: # BUSY", failed


def of_verdict(log, measure):
    failed = 100 - 100 * len(good(log)) / len(log)
    yield "requirement held: stall<1s (was # in event 1), failures<1% (was #%)", max(map(stall_s, kinds(log))), failed
    if measure:
        yield f"requirement MISSED: {measure}<20ms (was #)", percentile_s(log, {"p99": 99, "max": 100}[measure])
    else:
        yield "# requests failed, which is allowed: failures<1% held", len(log) - len(good(log))
    yield (f"verdict: {'FAILED' if measure else 'PASSED'}",)


def value_of(text):
    digits, unit = re.fullmatch(r"([\d,.]+) ?(.*)", text).groups()
    return float(digits.replace(",", "")) * {"µs": 1e-6, "ms": 1e-3, "s": 1, "": 1}[unit]


@pytest.mark.parametrize("folds", [False, True], ids=["kept", "folded"])
@pytest.mark.parametrize(("seed", "measure"), [(1, ""), (2, "p99"), (3, "max")])
def test_each_number_in_the_summary_matches_a_calculation_from_the_request_log(seed, measure, folds):
    log, printed = played(seed, "stall<1s,failures<1%" + (measure and f",{measure}<20ms"), folds=folds)
    expected = [*of_requests(log), *of_cause(), *of_events(log), *of_verdict(log, measure)]
    for line, (text, *numbers) in zip(filter(None, printed), expected, strict=True):
        found = re.fullmatch(NUMBER.join(map(re.escape, text.split("#"))), " ".join(line.split()))
        assert found, (line, text)
        rounded = [each if isinstance(each, int) else pytest.approx(each, rel=0.01) for each in numbers]
        assert [*map(value_of, found.groups())] == rounded, line
