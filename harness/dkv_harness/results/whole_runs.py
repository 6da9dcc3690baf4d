"""Statistics that ``compare`` computes over all requests together, and not round by round. No I/O.

They are the fraction of failed requests, and a Locust load test's throughput and percentiles. A load test's samples are
consecutive time intervals (*stretches*) of the same test. The median of these samples is not used, because it would
hide an outage that covers fewer than half of them.

The values come from the totals that each test has recorded, and the stretches serve only to estimate the noise. Runs
from before 0.13 recorded no totals, so their values are computed from the stretches too.
"""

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
"""The latency percentiles that are compared, each with the largest difference in ms that is ignored.

A single short pause of the machine can move the percentile by that much.
"""
LATENCY_FACTOR = 1.5
"""The factor by which two load tests' latencies must differ to count as different.

A confidence interval alone is not enough, because it is estimated from the time intervals within one test. Those share
a leader, connections and memory, so they vary less than two identical tests do.
"""
TAIL_FACTOR = 2.0
"""The factor by which a load test's latency percentile must exceed another test's to count as worse on its own.

The first test's overall percentile is compared with the other test's percentile in its worst time interval. This rule
catches a single stall. A bootstrap confidence interval misses such a stall, because a third of the resamples omit it.
Identical tests differ by less than this factor.
"""
NAME_REQUESTS_MIN = 50
"""The minimum number of requests with one name for that name to be compared separately.

This amounts to five requests in each of a load test's time intervals.
"""
NAME_STRETCHES_MIN = 5
"""The fewest stretches in which a name must occur, unless the test has fewer. The requests of a burst, such as a
fleet's deploy, are all slow or all fast, so three bursts would look like hundreds of measurements that agree.
"""
FAILURES_FACTOR = 2.0
FAILURES_POINTS = 0.05
FAILURES_SIGMAS = 3.0
"""One failure rate is clearly greater than another only if it exceeds it by this many standard errors.

In addition, it must be either FAILURES_FACTOR times the other rate, or FAILURES_POINTS above it. This second condition
is needed because failures come in bursts: the same kill of a node may fail 15 requests in one run and 25 in the next.
"""


class Failures(NamedTuple):
    """The number of failed requests, and of all requests that ended."""

    failed: int
    ended: int

    @property
    def share(self) -> float:
        return self.failed / max(1, self.ended)

    def exceed(self, other: Failures) -> bool:
        """Return whether this fraction of failures is clearly greater than ``other``: a two-proportion test plus a
        margin.
        """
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
    """One time interval of a load test, prepared so that a percentile over several intervals can be found fast.

    ``counts`` has the number of successful requests for each latency.
    """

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
    """The results of one of the two compared runs, for all its requests or for the requests with one name.

    ``stretches`` has the results by time interval. ``recorded`` has the totals for these requests, one for each load
    test in the run.
    """

    stretches: Sequence[Stretch]
    failures: Failures
    recorded: Sequence[Requests] = ()


def of_all(samples: Sequence[Sample], results: Sequence[Result]) -> Side:
    """Return the results of all requests of one workload.

    If the run has recorded totals (``results``), failed requests count with their measured latencies. Otherwise their
    latencies are unknown, and they count as the slowest requests.
    """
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
    """A quantity on which two load tests are compared: the overall throughput, or a latency percentile.

    ``factor`` is how many times worse a test must be for ``is_beyond`` to be true.
    """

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
        """Return this quantity as the run's own report shows it. If the run has several rounds, return their median."""
        if not side.recorded:
            return self.of(side.stretches)
        if not self.per_cent:
            return median(requests.rate_per_s for requests in side.recorded)
        times_ms = [requests.percentile_ms(self.per_cent) for requests in side.recorded]
        return median([ms for ms in times_ms if ms is not None] or [math.inf])

    def are_apart(self, a: Side, b: Side) -> bool:
        """Whether the two runs' values, taken per time interval, lie in ranges that do not overlap."""
        of_a = [self.of([each]) for each in a.stretches]
        of_b = [self.of([each]) for each in b.stretches]
        return min(of_a) > max(of_b) or min(of_b) > max(of_a)

    def is_beyond(self, one: Side, other: Side) -> bool:
        """Whether the overall value of the run ``one`` is ``factor`` times worse than the worst time interval of
        ``other``.
        """
        whole = self.value(one)
        others = [self.value(other), *(self.of([each]) for each in other.stretches)]
        return whole > self.factor * max(others) if self.per_cent else whole * self.factor < min(others)


def differ(a_ms: float, b_ms: float, margin_ms: float = PERCENTILES[50], factor: float = LATENCY_FACTOR) -> bool:
    """Whether two latencies differ by more than the normal variation between two identical load tests."""
    less, more = sorted((a_ms, b_ms))
    return more > max(factor * less, less + margin_ms)


def latency_measures(a: Side, b: Side) -> Iterator[Measure]:
    """Yield the latency percentiles that can be compared: those with TAIL_COUNT_MIN slower requests in both tests."""
    for per_cent in PERCENTILES:
        if round(min(a.failures.ended, b.failures.ended) * (100 - per_cent) / 100) >= statistics.TAIL_COUNT_MIN:
            yield Measure(TAIL_FACTOR, per_cent)
