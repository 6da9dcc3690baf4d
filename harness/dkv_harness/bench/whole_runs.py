"""What ``compare`` judges of a cell as a whole: its failures, and a load test's rate and percentiles. Pure.

The samples of a load test are stretches of one test. Their median would hide an outage that fills fewer than half of
them, so each figure here is computed from all requests together.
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

from dkv_harness.measures import statistics
from dkv_harness.measures.measurements import Sample

PERCENTILES = (50, 99, 99.9)
TAIL_FACTOR = 2.0
"""A percentile of one test that is so many times that of the other's worst stretch is worse, even if one stall alone
has made it so, which a bootstrap leaves out of a third of its draws. Tails of equal tests differ by less."""
FAILURES_FACTOR, FAILURES_POINTS, FAILURES_SIGMAS = 2.0, 0.05, 3.0
"""A share of failures is greater if it is so many times the other or so much above it, and if chance does not explain
that. Failures come in bursts: one kill costs now 15 and now 25."""


class Failures(NamedTuple):
    """How many requests failed, of all that ended."""

    failed: int
    ended: int

    @property
    def share(self) -> float:
        return self.failed / max(1, self.ended)

    def exceed(self, other: Failures) -> bool:
        """Whether this share is clearly the greater, by a test of two proportions."""
        more, less = self.share, other.share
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
        """How many requests succeeded in that time or less."""
        return self._below[bisect_left(self.micros, micros + 1)]


def rate(stretches: Sequence[Stretch]) -> float:
    """Successes a second."""
    return sum(each.sample.completed for each in stretches) / sum(each.sample.duration_s for each in stretches)


def percentile_ms(per_cent: float, stretches: Sequence[Stretch]) -> float:
    """Of all requests. A request that failed counts as slower than any, so the result is infinite if too many did."""
    rank = max(1, math.ceil(round(_ended([each.sample for each in stretches]) * per_cent / 100, 6)))
    times = range(max((each.micros[-1] + 1 for each in stretches if each.micros), default=0))
    micros = bisect_left(times, rank, key=lambda micros: sum(each.within(micros) for each in stretches))
    return micros / statistics.US_PER_MS if micros in times else math.inf


@dataclass(frozen=True, slots=True)
class Measure:
    """One figure of a whole test. ``factor``: by which it must lie beyond the other test's stretches to differ."""

    unit: str
    of: Callable[[Sequence[Stretch]], float]
    more_is_better: bool
    factor: float

    def is_beyond(self, one: Sequence[Stretch], other: Sequence[Stretch]) -> bool:
        """Whether ``one`` as a whole is worse by ``factor`` than even the worst stretch of ``other``."""
        whole, stretches = self.of(one), [self.of([each]) for each in other]
        return whole * self.factor < min(stretches) if self.more_is_better else whole > self.factor * max(stretches)


def measures(a: Sequence[Sample], b: Sequence[Sample], rate_factor: float) -> Iterator[Measure]:
    """The rate, and each percentile that leaves enough requests of both tests above itself."""
    yield Measure("/s", rate, True, rate_factor)
    for per_cent in PERCENTILES:
        if round(min(_ended(a), _ended(b)) * (100 - per_cent) / 100) >= statistics.BEHIND_MIN:
            yield Measure(f"ms p{per_cent:g}", partial(percentile_ms, per_cent), False, TAIL_FACTOR)
