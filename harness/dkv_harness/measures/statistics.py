"""These functions turn samples into medians, ratios and intervals, for summaries and comparisons. Pure.

Samples of one cell and one round were taken in turn, so whatever else the machine did hit them alike: the ratio is
taken within a round, and then the median of the ratios. A median of few rounds never goes without their number.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from statistics import median
from typing import Any, TypeVar

from dkv_harness.measures.measurements import Cell, Figure, Sample
from dkv_harness.report.statistics import percentile

ROUNDS_WANTED = 5
"""With fewer rounds, a summary has a caveat about their number."""

ROUNDS_MIN = 3
"""With fewer rounds, two runs are not judged: the median of two values is a mean, and their range misses half of the
time."""

Quantity = Callable[[Sample], float]


@dataclass(frozen=True, slots=True)
class Spread:
    """A distribution of few values."""

    values: tuple[float, ...]
    """In ascending order."""

    @property
    def count(self) -> int:
        return len(self.values)

    @property
    def low(self) -> float:
        return self.values[0]

    @property
    def high(self) -> float:
        return self.values[-1]

    @property
    def median(self) -> float:
        return median(self.values)

    def percentile(self, share: float) -> float:
        """One of the values, by nearest rank."""
        return percentile(self.values, share)

    @property
    def relative(self) -> float:
        """The range as a share of the median: 0 if all values are equal, infinite around a median of 0."""
        width = self.high - self.low if self.high != self.low else 0.0
        return width / self.median if self.median and width else math.inf if width else 0.0


def spread(values: Iterable[float]) -> Spread:
    """The ``Spread`` of one value or more."""
    ordered = tuple(sorted(values))
    assert ordered, "a distribution of nothing"
    assert not any(math.isnan(value) for value in ordered), f"not a number among {ordered}"
    return Spread(ordered)


def rate(sample: Sample) -> float:
    """Operations that succeeded, a second."""
    return sample.rate_per_s


def p50(sample: Sample) -> float:
    """A sample's median latency in ms; infinite if nothing was answered."""
    return sample.p50_ms if sample.completed else math.inf


def p99(sample: Sample) -> float:
    """A sample's p99 in ms; infinite if nothing was answered."""
    return sample.p99_ms if sample.completed else math.inf


def cpu_us(sample: Sample) -> float:
    """Processor time of all its nodes for one operation, µs; infinite if none was done."""
    used_s = sample.server_cores * sample.duration_s
    return used_s * 1e6 / sample.completed if sample.completed else math.inf


def by_cell(samples: Iterable[Sample]) -> dict[Cell, dict[str, tuple[Sample, ...]]]:
    """Cell → system → its samples by round; in order of appearance."""
    found: dict[Cell, dict[str, list[Sample]]] = {}
    for sample in samples:
        found.setdefault(sample.cell, {}).setdefault(sample.system, []).append(sample)
    return {
        cell: {system: tuple(sorted(those, key=lambda sample: sample.round)) for system, those in systems.items()}
        for cell, systems in found.items()
    }


@dataclass(frozen=True, slots=True)
class FigureKey:
    """Identifies the figures that measure the same thing."""

    name: str
    nodes: int
    keys: int
    unit: str


def by_figure(figures: Iterable[Figure]) -> dict[FigureKey, dict[str, tuple[Figure, ...]]]:
    """What → system → its figures by round; names in order of appearance, sizes of one ascending."""
    found: dict[FigureKey, dict[str, list[Figure]]] = {}
    for figure in figures:
        key = FigureKey(figure.name, figure.nodes, figure.keys, figure.unit)
        found.setdefault(key, {}).setdefault(figure.system, []).append(figure)
    names = list(dict.fromkeys(key.name for key in found))
    return {
        key: {system: tuple(sorted(those, key=lambda figure: figure.round)) for system, those in found[key].items()}
        for key in sorted(found, key=lambda key: (names.index(key.name), key.nodes, key.keys))
    }


Pair = tuple[float, float]


def pairs(ours: Sequence[Sample], theirs: Sequence[Sample], of: Quantity) -> tuple[Pair, ...]:
    """The two systems' values in each round that has both, except for rounds in which neither did anything."""
    other = {sample.round: of(sample) for sample in theirs}
    both = [(of(sample), other[sample.round]) for sample in ours if sample.round in other]
    return tuple((a, b) for a, b in both if (a or b) and not (math.isinf(a) and math.isinf(b)))


def ratio(numerator: float, denominator: float) -> float:
    """A quotient that is infinite for a denominator of 0. Two infinite values count as equal."""
    if numerator == denominator:
        return 1.0
    if denominator == 0:
        return math.inf
    return numerator / denominator


def ratios(paired: Sequence[Pair]) -> Spread | None:
    """The ratios of the pairs; None without a pair."""
    return spread(ratio(*pair) for pair in paired) if paired else None


# Intervals are bootstrap percentiles (Efron, Tibshirani 1993, §13.3). BCa is not used, since its acceleration is often
# 0/0 for medians of few rounds. No resampling knows more than the rounds do: the range of ``n`` values covers the true
# median with probability 1 - 2^(1-n), which is 94 % for five rounds and 75 % for three.


Item = TypeVar("Item")

LEVEL = 0.95
RESAMPLES = 2_000
"""The ends at 2.5 % then rest on fifty resamples; they move by less than the rounds' own grain."""


@dataclass(frozen=True, slots=True)
class Interval:
    """A bootstrap interval. ``level`` is its confidence, at most what the number of rounds allows."""

    low: float
    high: float
    level: float

    @property
    def says_something(self) -> bool:
        """False for fewer than ROUNDS_MIN rounds, whose interval would exclude nearly everything."""
        return self.level >= confidence_max(ROUNDS_MIN)

    @property
    def is_above_one(self) -> bool:
        """Whether the whole interval lies above 1."""
        return self.says_something and self.low > 1

    @property
    def is_below_one(self) -> bool:
        """Whether the whole interval lies below 1."""
        return self.says_something and self.high < 1

    def holds(self, limit: float) -> bool:
        """Whether this value is one that the interval does not exclude."""
        return self.low <= limit <= self.high


def confidence_max(count: int) -> float:
    """The confidence with which the range of ``count`` values covers the true median."""
    return 1 - 2.0 ** (1 - count)


def of_median(values: Sequence[float], rng: Random, resamples: int = RESAMPLES) -> Interval:
    """The interval of the median of these values, such as the ratios of pairs."""
    return _bootstrap(lambda: median(_again(values, rng)), min(LEVEL, confidence_max(len(values))), resamples)


def of_ratio_of_medians(
    numerators: Sequence[float], denominators: Sequence[float], rng: Random, resamples: int = RESAMPLES
) -> Interval:
    """The interval of the ratio of two independent series' medians: of two runs, or of figures not taken in turn."""
    few = min(len(numerators), len(denominators))
    return _bootstrap(
        lambda: ratio(median(_again(numerators, rng)), median(_again(denominators, rng))),
        min(LEVEL, confidence_max(few)),
        resamples,
    )


def of_ratio_of_wholes(
    numerators: Sequence[Item], denominators: Sequence[Item], of: Callable[[Sequence[Item]], float], rng: Random
) -> Interval:
    """The interval of a ratio of figures that are each computed from a whole test. It takes fewer resamples, which
    cost more."""
    level = min(LEVEL, confidence_max(min(len(numerators), len(denominators))))
    return _bootstrap(lambda: ratio(of(_again(numerators, rng)), of(_again(denominators, rng))), level, RESAMPLES // 4)


def _again(items: Sequence[Item], rng: Random) -> list[Item]:
    assert items, "a bootstrap of nothing"
    return rng.choices(items, k=len(items))


def _bootstrap(once: Callable[[], float], level: float, resamples: int) -> Interval:
    drawn = sorted(once() for _ in range(resamples))
    outside = math.floor((1 - LEVEL) / 2 * resamples)
    return Interval(drawn[outside], drawn[-1 - outside], level)


# A latency curve places each percentile at its number of nines (50 % is 0.3, 99 % is 2), so that the tail has room.


TOLD: tuple[tuple[float, str], ...] = ((50, "p50"), (90, "p90"), (99, "p99"), (99.9, "p99.9"))
US_PER_MS = 1_000
STEPS_PER_NINE = 12
BEHIND_MIN = 10
"""A percentile is drawn only if at least so many operations lie above it."""

Curve = tuple[tuple[float, float], ...]
"""Nines and ms."""


def nines(percentile: float) -> float:
    """99.9 → 3."""
    return -math.log10(1 - percentile / 100)


def told(sample: Sample) -> Curve:
    """The percentiles that every generator tells."""
    values = (sample.p50_ms, sample.p90_ms, sample.p99_ms, sample.p999_ms)
    return tuple((nines(per_cent), value) for (per_cent, _), value in zip(TOLD, values, strict=True))


def curve(samples: Sequence[Sample]) -> Curve:
    """The latency curve of all rounds together; empty unless each has a histogram."""
    if not samples or not all(sample.histogram for sample in samples):
        return ()
    from hdrh.histogram import HdrHistogram  # of the extra `bench`; only its own histograms need it

    together = HdrHistogram.decode(samples[0].histogram)
    for sample in samples[1:]:
        together.decode_and_add(sample.histogram)
    last = math.log10(max(1.0, together.get_total_count() / BEHIND_MIN))
    places = [step / STEPS_PER_NINE for step in range(2, math.floor(last * STEPS_PER_NINE) + 1)]
    return tuple((place, together.get_value_at_percentile(100 * (1 - 10.0**-place)) / US_PER_MS) for place in places)


HIGHEST_US = 120_000_000
"""Longer than any generator waits for one answer."""
DIGITS = 3
"""Significant digits of a histogram. Two blocks never agree within a thousandth."""


def histogram(counts: Mapping[int, int]) -> Any:
    """An HDR histogram of ``counts``, which maps microseconds to the number of operations that took so long."""
    from hdrh.histogram import HdrHistogram  # It is in the extra `bench`, which reading a run does not need.

    kept = HdrHistogram(1, HIGHEST_US, DIGITS)
    for value, count in counts.items():
        kept.record_value(min(max(value, 1), HIGHEST_US), count)
    return kept


def counts_of(encoded: str) -> Counter[int]:
    """Microseconds → how many operations took so long, by a sample's histogram."""
    from hdrh.histogram import HdrHistogram

    recorded = HdrHistogram.decode(encoded).get_recorded_iterator()
    return Counter({item.value_iterated_to: item.count_at_value_iterated_to for item in recorded})


def p99_ms(counts: Mapping[int, int]) -> float:
    """The p99 of latencies that are counted by microsecond, in ms; 0 without any."""
    return float(histogram(counts).get_value_at_percentile(99)) / US_PER_MS
