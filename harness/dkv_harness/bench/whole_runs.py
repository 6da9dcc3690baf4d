"""Statistics that ``compare`` computes over all requests together, and not round by round. Pure.

They are the share of failures, and a Locust load test's rate and percentiles. The samples of a load test are
consecutive stretches of that one test, so their median would hide an outage that covers fewer than half of them.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from typing import NamedTuple

from dkv_harness.measures import percentiles, statistics
from dkv_harness.measures.measurements import Sample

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
    """A sample whose histogram is decoded, so that a percentile of several can be found quickly."""

    def __init__(self, sample: Sample) -> None:
        self.sample = sample
        counts = statistics.counts_of(sample.histogram) if sample.completed else Counter[int]()
        self.micros = sorted(counts)
        self._below = [0, *accumulate(counts[micros] for micros in self.micros)]

    def within(self, micros: int) -> int:
        """Return how many requests succeeded with a latency of at most ``micros``."""
        return self._below[bisect_left(self.micros, micros + 1)]


def rate(stretches: Sequence[Stretch]) -> float:
    """Return the successful requests per second over all stretches."""
    return sum(each.sample.completed for each in stretches) / sum(each.sample.duration_s for each in stretches)


def percentile_ms(per_cent: float, stretches: Sequence[Stretch]) -> float:
    """Return a latency percentile of all stretches together. Failures rank slowest, so the result may be infinite."""
    rank = percentiles.rank(_ended([each.sample for each in stretches]), per_cent)
    times = range(max((each.micros[-1] + 1 for each in stretches if each.micros), default=0))
    micros = bisect_left(times, rank, key=lambda micros: sum(each.within(micros) for each in stretches))
    return micros / statistics.US_PER_MS if micros in times else math.inf


@dataclass(frozen=True, slots=True)
class Measure:
    """One quantity of a whole test, which ``of`` computes. ``factor`` is the threshold of ``is_beyond``."""

    unit: str
    of: Callable[[Sequence[Stretch]], float]
    more_is_better: bool
    factor: float
    margin_ms: float | None = None
    """For a latency, the least difference that counts."""

    def is_beyond(self, one: Sequence[Stretch], other: Sequence[Stretch]) -> bool:
        """Whether ``one`` as a whole is worse by ``factor`` than even the worst stretch of ``other``."""
        whole = self.of(one)
        stretches = [self.of([each]) for each in other]
        return whole * self.factor < min(stretches) if self.more_is_better else whole > self.factor * max(stretches)


def differ(a_ms: float, b_ms: float, margin_ms: float = PERCENTILES[50]) -> bool:
    """Whether two latencies are further apart than those of equal tests."""
    less, more = sorted((a_ms, b_ms))
    return more > max(LATENCY_FACTOR * less, less + margin_ms)


def measures(a: Sequence[Sample], b: Sequence[Sample], rate_factor: float) -> Iterator[Measure]:
    """Yield the rate, and each percentile that has TAIL_COUNT_MIN requests above it in both tests."""
    yield Measure("/s", rate, True, rate_factor)
    for per_cent, margin_ms in PERCENTILES.items():
        if round(min(_ended(a), _ended(b)) * (100 - per_cent) / 100) >= statistics.TAIL_COUNT_MIN:
            yield Measure(f"ms p{per_cent:g}", partial(percentile_ms, per_cent), False, TAIL_FACTOR, margin_ms)
