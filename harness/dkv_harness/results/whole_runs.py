"""Statistics that ``compare`` computes over all requests together, and not round by round. Pure.

They are the share of failures, and a Locust load test's rate and percentiles. The samples of a load test are
consecutive stretches of that one test, so their median would hide an outage that covers fewer than half of them.

The values come from the tests' result records, and the stretches only tell the noise. Runs from before 0.13 have no
record, so their stretches give the values too.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from statistics import median
from typing import NamedTuple

from dkv_harness.results import percentiles, statistics
from dkv_harness.results.measurements import Sample
from dkv_harness.results.record import Affects, Requests, Result

PERCENTILES = {50: 1.0, 99: 10.0, 99.9: 100.0}
"""Maps each compared percentile to its margin in ms. One hiccup of the machine can move it by that much."""
LATENCY_FACTOR = 1.5
"""Two tests' latencies differ only beyond this factor. The stretches of one test share its leader, connections and
memory, so their interval is narrower than the differences between equal tests.
"""
TAIL_FACTOR = 2.0
"""A test's percentile is worse if it exceeds TAIL_FACTOR times that of the other test's worst stretch. This catches a
single stall, which a bootstrap misses because a third of its resamples omit it. Equal tests differ by less.
"""
NAME_REQUESTS_MIN = 50
"""The fewest requests with which a name is judged: five in each stretch."""
NAME_STRETCHES_MIN = 5
"""The fewest stretches in which a name must occur, unless the test has fewer. The requests of a burst, such as a
fleet's deploy, are all slow or all fast, so three bursts would look like hundreds of measurements that agree.
"""
FAILURES_FACTOR = 2.0
FAILURES_POINTS = 0.05
FAILURES_SIGMAS = 3.0
"""One share of failures is clearly greater if it exceeds the other by FAILURES_SIGMAS standard errors, and is also
FAILURES_FACTOR times the other or FAILURES_POINTS above it. The second test is needed because failures come in bursts:
the same kill may fail 15 requests in one run and 25 in the next.
"""


class Failures(NamedTuple):
    """The number of failed requests, and of all requests that ended."""

    failed: int
    ended: int

    @property
    def share(self) -> float:
        return self.failed / max(1, self.ended)

    def exceed(self, other: Failures) -> bool:
        """Return whether this share is clearly greater than the other's: a two-proportion test, plus a margin."""
        more = self.share
        less = other.share
        together = Failures(self.failed + other.failed, self.ended + other.ended).share
        sigma = math.sqrt(together * (1 - together) * (1 / max(1, self.ended) + 1 / max(1, other.ended)))
        return more - less > FAILURES_SIGMAS * sigma and more > min(less * FAILURES_FACTOR, less + FAILURES_POINTS)


def failures_of(samples: Sequence[Sample]) -> Failures:
    return Failures(sum(sample.failed for sample in samples), _ended(samples))


def _ended(samples: Sequence[Sample]) -> int:
    return sum(sample.completed + sample.failed for sample in samples)


class Stretch:
    """A part of a test, prepared so that a percentile of several can be found fast. ``counts`` has its successes."""

    def __init__(self, counts: Mapping[int, int], failed: int = 0, duration_s: float = 1) -> None:
        self.micros = sorted(counts)
        self._below = [0, *accumulate(counts[micros] for micros in self.micros)]
        self.succeeded = self._below[-1]
        self.failed = failed
        self.duration_s = duration_s

    def within(self, micros: int) -> int:
        """Return how many requests succeeded with a latency of at most ``micros``."""
        return self._below[bisect_left(self.micros, micros + 1)]


def rate(stretches: Sequence[Stretch]) -> float:
    """Return the successful requests per second over all stretches."""
    return sum(each.succeeded for each in stretches) / sum(each.duration_s for each in stretches)


def percentile_ms(per_cent: float, stretches: Sequence[Stretch]) -> float:
    """Return a latency percentile of all stretches together. Failures rank slowest, so the result may be infinite."""
    rank = percentiles.rank(sum(each.succeeded + each.failed for each in stretches), per_cent)
    times = range(max((each.micros[-1] + 1 for each in stretches if each.micros), default=0))
    micros = bisect_left(times, rank, key=lambda micros: sum(each.within(micros) for each in stretches))
    return micros / statistics.US_PER_MS if micros in times else math.inf


@dataclass(frozen=True, slots=True)
class Side:
    """Some requests of one of the two runs: their stretches, and their part of each record that the run has."""

    stretches: Sequence[Stretch]
    failures: Failures
    recorded: Sequence[Requests] = ()


def of_all(samples: Sequence[Sample], results: Sequence[Result]) -> Side:
    """Return all requests of one cell. A record knows how long failures waited; without one they rank slowest."""
    recorded = [result.at_rate(samples[0].cell.offered_per_s) for result in results]
    stretches = []
    for sample in samples:
        counts = statistics.counts_of(sample.histogram) if sample.completed else Counter[int]()
        stretches.append(Stretch(counts, 0 if recorded else sample.failed, sample.duration_s))
    return Side(stretches, recorded_failures(recorded) if recorded else failures_of(samples), recorded)


def of_name(name: str, results: Sequence[Result]) -> Side:
    recorded = [result.names[name] for result in results if name in result.names]
    stretches = [Stretch(counts) for result in results for counts in result.stretches_us.get(name, ()) if counts]
    return Side(stretches, recorded_failures(recorded), recorded)


def recorded_failures(recorded: Sequence[Requests]) -> Failures:
    failed = sum(requests.failed for requests in recorded)
    return Failures(failed, failed + sum(requests.succeeded for requests in recorded))


@dataclass(frozen=True, slots=True)
class Measure:
    """The throughput of a whole test, or a percentile of its latency. ``factor`` is the threshold of ``is_beyond``."""

    factor: float
    per_cent: float | None = None

    @property
    def unit(self) -> str:
        return f"ms p{self.per_cent:g}" if self.per_cent else "/s"

    @property
    def kind(self) -> Affects:
        return Affects.LATENCY if self.per_cent else Affects.THROUGHPUT

    def of(self, stretches: Sequence[Stretch]) -> float:
        return percentile_ms(self.per_cent, stretches) if self.per_cent else rate(stretches)

    def value(self, side: Side) -> float:
        """Return what the run's own report shows. For the rounds of a curve, that is their median."""
        if not side.recorded:
            return self.of(side.stretches)
        if not self.per_cent:
            return median(requests.rate_per_s for requests in side.recorded)
        times_ms = [requests.percentile_ms(self.per_cent) for requests in side.recorded]
        return median([ms for ms in times_ms if ms is not None] or [math.inf])

    def are_apart(self, a: Side, b: Side) -> bool:
        """Whether each stretch of one side has a greater value than all stretches of the other."""
        of_a = [self.of([each]) for each in a.stretches]
        of_b = [self.of([each]) for each in b.stretches]
        return min(of_a) > max(of_b) or min(of_b) > max(of_a)

    def is_beyond(self, one: Side, other: Side) -> bool:
        """Whether ``one`` as a whole is worse by ``factor`` than ``other``, and even than its worst stretch."""
        whole = self.value(one)
        others = [self.value(other), *(self.of([each]) for each in other.stretches)]
        return whole > self.factor * max(others) if self.per_cent else whole * self.factor < min(others)


def differ(a_ms: float, b_ms: float, margin_ms: float = PERCENTILES[50], factor: float = LATENCY_FACTOR) -> bool:
    """Whether two latencies are further apart than those of equal tests."""
    less, more = sorted((a_ms, b_ms))
    return more > max(factor * less, less + margin_ms)


def latency_measures(a: Side, b: Side) -> Iterator[Measure]:
    """Yield each percentile that has TAIL_COUNT_MIN requests above it in both tests."""
    for per_cent in PERCENTILES:
        if round(min(a.failures.ended, b.failures.ended) * (100 - per_cent) / 100) >= statistics.TAIL_COUNT_MIN:
            yield Measure(TAIL_FACTOR, per_cent)
