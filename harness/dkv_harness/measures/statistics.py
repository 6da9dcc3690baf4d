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
"""From here on a median is given without a word on how many it stands on (the suite takes at least as many)."""

ROUNDS_MIN = 3
"""Below, two runs are not judged: of two values the median is a mean, and their range is wrong half of the time."""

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
        """From least to greatest, as a share of the median; 0 if all are the same, infinite around a median of 0."""
        width = self.high - self.low if self.high != self.low else 0.0
        return width / self.median if self.median and width else math.inf if width else 0.0


def spread(values: Iterable[float]) -> Spread:
    """Of at least one value."""
    ordered = tuple(sorted(values))
    assert ordered, "a distribution of nothing"
    assert not any(math.isnan(value) for value in ordered), f"not a number among {ordered}"
    return Spread(ordered)


def rate(sample: Sample) -> float:
    """Operations that succeeded, a second."""
    return sample.rate_per_s


def p50(sample: Sample) -> float:
    """ms; infinite if nothing was answered."""
    return sample.p50_ms if sample.completed else math.inf


def p99(sample: Sample) -> float:
    """ms; infinite if nothing was answered."""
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
    """Figures that were taken of the same thing."""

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
    """Both values of each round that has both; not of a round in which they say nothing (0/0: both did nothing)."""
    other = {sample.round: of(sample) for sample in theirs}
    both = [(of(sample), other[sample.round]) for sample in ours if sample.round in other]
    return tuple((a, b) for a, b in both if (a or b) and not (math.isinf(a) and math.isinf(b)))


def ratio(numerator: float, denominator: float) -> float:
    """Also beside nothing: infinite. Two infinite values count as equal."""
    if numerator == denominator:
        return 1.0
    if denominator == 0:
        return math.inf
    return numerator / denominator


def ratios(paired: Sequence[Pair]) -> Spread | None:
    """Pair by pair; None without any."""
    return spread(ratio(*pair) for pair in paired) if paired else None


# How far a measured ratio can be trusted: bootstrap intervals (Efron, Tibshirani 1993, §13.3: percentiles). Pure.
#
# Percentiles and not BCa: what is resampled are medians of few rounds, for which the jackknife's acceleration that
# BCa corrects by is 0/0 as often as not. No resampling knows more than the rounds do: of ``n`` values, least to
# greatest covers the true median with 1 - 2^(1-n), which is 94 % for five rounds and 75 % for three, whatever was
# asked for.


Item = TypeVar("Item")

LEVEL = 0.95
RESAMPLES = 2_000
"""The ends at 2.5 % then rest on fifty resamples; they move by less than the rounds' own grain."""


@dataclass(frozen=True, slots=True)
class Interval:
    """``low`` and ``high`` of a bootstrap; ``level`` is what it was cut at, at most what the rounds can give."""

    low: float
    high: float
    level: float

    @property
    def says_something(self) -> bool:
        """Not if it is of fewer rounds than ROUNDS_MIN: one round excludes everything but itself."""
        return self.level >= confidence_max(ROUNDS_MIN)

    @property
    def is_above_one(self) -> bool:
        """As a ratio: the numerator is greater, for all that the rounds can tell."""
        return self.says_something and self.low > 1

    @property
    def is_below_one(self) -> bool:
        """The same the other way round: the numerator is less."""
        return self.says_something and self.high < 1

    def holds(self, limit: float) -> bool:
        """Whether this value is one that the interval does not exclude."""
        return self.low <= limit <= self.high


def confidence_max(count: int) -> float:
    """The most that least-to-greatest of ``count`` values can claim of a median."""
    return 1 - 2.0 ** (1 - count)


def of_median(values: Sequence[float], rng: Random, resamples: int = RESAMPLES) -> Interval:
    """Of the median of values: of ratios pair by pair, for one."""
    return _bootstrap(lambda: median(_again(values, rng)), min(LEVEL, confidence_max(len(values))), resamples)


def of_ratio_of_medians(
    numerators: Sequence[float], denominators: Sequence[float], rng: Random, resamples: int = RESAMPLES
) -> Interval:
    """Of two series that have nothing to do with each other: two runs, or figures that were not taken in turn."""
    few = min(len(numerators), len(denominators))
    return _bootstrap(
        lambda: ratio(median(_again(numerators, rng)), median(_again(denominators, rng))),
        min(LEVEL, confidence_max(few)),
        resamples,
    )


def of_ratio_of_wholes(
    numerators: Sequence[Item], denominators: Sequence[Item], of: Callable[[Sequence[Item]], float], rng: Random
) -> Interval:
    """Of a figure that is computed from all stretches of a test together. Fewer resamples, since each costs more."""
    level = min(LEVEL, confidence_max(min(len(numerators), len(denominators))))
    return _bootstrap(lambda: ratio(of(_again(numerators, rng)), of(_again(denominators, rng))), level, RESAMPLES // 4)


def _again(items: Sequence[Item], rng: Random) -> list[Item]:
    assert items, "a bootstrap of nothing"
    return rng.choices(items, k=len(items))


def _bootstrap(once: Callable[[], float], level: float, resamples: int) -> Interval:
    drawn = sorted(once() for _ in range(resamples))
    outside = math.floor((1 - LEVEL) / 2 * resamples)
    return Interval(drawn[outside], drawn[-1 - outside], level)


# Latencies of a cell as a curve: from the histograms of its rounds put together, or from the few percentiles told.
#
# The place of a percentile is the number of its nines (50 % is 0.3, 99 % is 2, 99.9 % is 3), so that a tail has room.


TOLD: tuple[tuple[float, str], ...] = ((50, "p50"), (90, "p90"), (99, "p99"), (99.9, "p99.9"))
US_PER_MS = 1_000
STEPS_PER_NINE = 12
BEHIND_MIN = 10
"""Operations that a percentile must leave above itself to be drawn: one of a few outliers is no percentile."""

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
    """Of all rounds put together; empty unless each has a histogram."""
    if not samples or not all(sample.histogram for sample in samples):
        return ()
    from hdrh.histogram import HdrHistogram  # of the extra `bench`; only its own histograms need it

    together = HdrHistogram.decode(samples[0].histogram)
    for sample in samples[1:]:
        together.decode_and_add(sample.histogram)
    last = math.log10(max(1.0, together.get_total_count() / BEHIND_MIN))
    places = [step / STEPS_PER_NINE for step in range(2, math.floor(last * STEPS_PER_NINE) + 1)]
    return tuple((place, together.get_value_at_percentile(100 * (1 - 10.0**-place)) / US_PER_MS) for place in places)


# How long operations took: counts by microsecond, as each generator tells them, in an HDR histogram.


HIGHEST_US = 120_000_000
"""Longer than any generator waits for one answer."""
DIGITS = 3
"""A thousandth is finer than what two blocks agree in."""


def histogram(counts: Mapping[int, int]) -> Any:
    """``counts``: microseconds → how many operations took so long."""
    from hdrh.histogram import HdrHistogram  # of the extra `bench`; whoever only reads runs may not have it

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
    """What 99 of 100 do not exceed; 0 of none."""
    return float(histogram(counts).get_value_at_percentile(99)) / US_PER_MS
