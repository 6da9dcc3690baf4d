"""Turns benchmark samples into medians, ratios and confidence intervals, for summaries and comparisons. Pure.

A cell is one workload configuration. In each round, every system is measured on it, back to back, so noise on the
machine affects them alike. Two systems are therefore compared by the median of their per-round ratios. A median of few
rounds is always shown with the number of rounds.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from statistics import fmean, median, stdev
from typing import Any

from dkv_harness.report.statistics import percentile
from dkv_harness.results import percentiles
from dkv_harness.results.measurements import Cell, Figure, Sample

ROUNDS_WANTED = 5
"""A summary that is based on fewer rounds than this includes a warning that the rounds are few."""

ROUNDS_MIN = 3
"""The minimum number of rounds that is needed to compare two runs.

The median of two values is just their mean, and their range contains the true median only half of the time.
"""

Quantity = Callable[[Sample], float]


@dataclass(frozen=True, slots=True)
class Spread:
    """A small set of measured values, such as one per round, with their median and range."""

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
        """Return a percentile by the nearest-rank method, so the result is one of the values."""
        return percentile(self.values, share)

    @property
    def relative(self) -> float:
        """The width of the range divided by the median: 0 if all values are equal, else infinite if the median is 0."""
        width = self.high - self.low if self.high != self.low else 0.0
        return width / self.median if self.median and width else math.inf if width else 0.0


def spread(values: Iterable[float]) -> Spread:
    """Build a ``Spread`` from one or more values."""
    ordered = tuple(sorted(values))
    assert ordered, "a distribution of nothing"
    assert not any(math.isnan(value) for value in ordered), f"not a number among {ordered}"
    return Spread(ordered)


def rate(sample: Sample) -> float:
    """Return a sample's successful operations per second."""
    return sample.rate_per_s


def p50(sample: Sample) -> float:
    """Return a sample's median latency in ms; infinite if no operation succeeded."""
    return sample.p50_ms if sample.completed else math.inf


def p99(sample: Sample) -> float:
    """Return a sample's p99 latency in ms; infinite if no operation succeeded."""
    return sample.p99_ms if sample.completed else math.inf


def cpu_us(sample: Sample) -> float:
    """Return the CPU time per operation in µs, summed over all nodes; infinite if no operation succeeded."""
    used_s = sample.server_cores * sample.duration_s
    return used_s * 1e6 / sample.completed if sample.completed else math.inf


def by_cell(samples: Iterable[Sample]) -> dict[Cell, dict[str, tuple[Sample, ...]]]:
    """Group samples by cell, then by system, sorted by round. Cells and systems keep their order of appearance."""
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
    """Group figures by ``FigureKey``, then by system, sorted by round.

    The result is ordered by the first appearance of each name, then by the number of nodes, then by the number of keys.
    """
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
    """Pair two systems' values of the quantity ``of``, for each round in which both were measured.

    A round in which neither system completed anything (both values 0, or both infinite) is left out.
    """
    other = {sample.round: of(sample) for sample in theirs}
    both = [(of(sample), other[sample.round]) for sample in ours if sample.round in other]
    return tuple((a, b) for a, b in both if (a or b) and not (math.isinf(a) and math.isinf(b)))


def figure_pairs(ours: Sequence[Figure], theirs: Sequence[Figure]) -> tuple[Pair, ...]:
    """Pair two systems' values of a figure, for each round in which both were measured."""
    other = {(figure.part, figure.round): figure.value for figure in theirs}
    return tuple((each.value, other[each.part, each.round]) for each in ours if (each.part, each.round) in other)


def figure_ratios(ours: Sequence[Figure], theirs: Sequence[Figure]) -> Spread | None:
    """Return two systems' ratios within each round, or None if too few rounds have both."""
    both = figure_pairs(ours, theirs)
    return ratios(both) if len(both) >= ROUNDS_MIN else None


def ratio(numerator: float, denominator: float) -> float:
    """Divide two values. Equal values give 1, even if 0 or infinite; otherwise a denominator of 0 gives infinity."""
    if numerator == denominator:
        return 1.0
    if denominator == 0:
        return math.inf
    return numerator / denominator


def ratios(paired: Sequence[Pair]) -> Spread | None:
    """Return the ratios of the pairs, or None if there are no pairs."""
    return spread(ratio(*pair) for pair in paired) if paired else None


# Intervals are bootstrap percentiles (Efron, Tibshirani 1993, §13.3). The BCa method is not used, since its
# acceleration is often 0/0 for medians of few rounds. Resampling adds no information, so an interval's confidence is
# capped by that of the whole range: the range of ``n`` values covers the true median with probability 1 - 2^(1-n),
# which is 94 % for five rounds and 75 % for three.


LEVEL = 0.95
RESAMPLES = 2_000
"""The number of bootstrap resamples for a confidence interval.

With this many, each 2.5 % tail has 50 resamples. Changing the random seed then moves an interval's ends by less than
the gap between the values of two rounds.
"""


@dataclass(frozen=True, slots=True)
class Interval:
    """A bootstrap confidence interval. ``level`` is its confidence: LEVEL, or less if there are too few rounds."""

    low: float
    high: float
    level: float

    @property
    def says_something(self) -> bool:
        """Whether the interval is usable. With fewer than ROUNDS_MIN rounds it would be misleadingly narrow."""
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
        """Return whether ``limit`` lies in the interval."""
        return self.low <= limit <= self.high


NO_INTERVAL = Interval(0.0, 0.0, 0.0)


def confidence_max(count: int) -> float:
    """Return the probability that the range of ``count`` values contains the true median."""
    return 1 - 2.0 ** (1 - count)


def of_median(values: Sequence[float], rng: Random, resamples: int = RESAMPLES) -> Interval:
    """Return a confidence interval for the median of ``values``, such as per-round ratios."""
    return _bootstrap(lambda: median(_resample(values, rng)), min(LEVEL, confidence_max(len(values))), resamples)


T_975 = (12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36, 2.31, 2.26, 2.23, 2.20, 2.18, 2.16, 2.14, 2.13, 2.12, 2.11, 2.10)
"""The 97.5th percentiles of Student's t distribution, for 1, 2, 3, … degrees of freedom.

For more degrees of freedom the last value is used, which makes an interval up to 7 % too wide.
"""
RATIO_MAX = 1e3
"""Ratios are clamped to the range from 1 / RATIO_MAX to RATIO_MAX, because 0 and infinity have no finite logarithm."""


def mean_ratio(values: Sequence[float]) -> tuple[float, Interval]:
    """Return the geometric mean of independent ratios, and its confidence interval by Student's t distribution.

    A bootstrap is not used: for five values its interval can be no wider than their range, which is too narrow to rely
    on.
    """
    logs = [math.log(min(max(value, 1 / RATIO_MAX), RATIO_MAX)) for value in values]
    mean = fmean(logs)
    if len(logs) < ROUNDS_MIN:
        return math.exp(mean), Interval(0, math.inf, 0)
    half = T_975[min(len(logs) - 1, len(T_975)) - 1] * stdev(logs) / math.sqrt(len(logs))
    return math.exp(mean), Interval(math.exp(mean - half), math.exp(mean + half), LEVEL)


def of_ratio_of_medians(
    numerators: Sequence[float], denominators: Sequence[float], rng: Random, resamples: int = RESAMPLES
) -> Interval:
    """Return a confidence interval for the ratio of the medians of two series.

    This is for series that cannot be paired by round: those of two runs, or figures not measured back to back.
    """
    few = min(len(numerators), len(denominators))
    return _bootstrap(
        lambda: ratio(median(_resample(numerators, rng)), median(_resample(denominators, rng))),
        min(LEVEL, confidence_max(few)),
        resamples,
    )


def of_ratio_of_wholes[Item](
    numerators: Sequence[Item], denominators: Sequence[Item], of: Callable[[Sequence[Item]], float], rng: Random
) -> Interval:
    """Return a bootstrap confidence interval for ``of(numerators) / of(denominators)``.

    ``of`` computes one statistic from all items of a test. Only a quarter of RESAMPLES is used, because ``of`` must be
    computed again for each resample.
    """
    level = min(LEVEL, confidence_max(min(len(numerators), len(denominators))))
    return _bootstrap(
        lambda: ratio(of(_resample(numerators, rng)), of(_resample(denominators, rng))), level, RESAMPLES // 4
    )


def _resample[Item](items: Sequence[Item], rng: Random) -> list[Item]:
    assert items, "a bootstrap of nothing"
    return rng.choices(items, k=len(items))


def _bootstrap(once: Callable[[], float], level: float, resamples: int) -> Interval:
    drawn = sorted(once() for _ in range(resamples))
    outside = math.floor((1 - LEVEL) / 2 * resamples)
    return Interval(drawn[outside], drawn[-1 - outside], level)


# A latency curve plots each percentile at its number of nines (50 % is 0.3, 99 % is 2), which spreads out the tail.


TOLD: tuple[tuple[float, str], ...] = ((50, "p50"), (90, "p90"), (99, "p99"), (99.9, "p99.9"))
US_PER_MS = 1_000
STEPS_PER_NINE = 12
TAIL_COUNT_MIN = 10
"""A percentile is drawn only if at least this many operations were slower."""

Curve = tuple[tuple[float, float], ...]
"""The points of a latency curve: (percentile as a number of nines, latency in ms)."""


def nines(percentile: float) -> float:
    """Convert a percentile to its number of nines: 99.9 gives 3."""
    return -math.log10(1 - percentile / 100)


def percentile_curve(sample: Sample) -> Curve:
    """Return a sample's curve of p50, p90, p99 and p99.9, the percentiles that every load generator reports."""
    values = (sample.p50_ms, sample.p90_ms, sample.p99_ms, sample.p999_ms)
    return tuple((nines(per_cent), value) for (per_cent, _), value in zip(TOLD, values, strict=True))


def curve(samples: Sequence[Sample]) -> Curve:
    """Return the latency curve of all samples' histograms combined; empty unless every sample has a histogram."""
    if not samples or not all(sample.histogram for sample in samples):
        return ()
    from hdrh.histogram import HdrHistogram  # from the extra `bench`; not needed for runs without histograms

    together = HdrHistogram.decode(samples[0].histogram)
    for sample in samples[1:]:
        together.decode_and_add(sample.histogram)
    last = math.log10(max(1.0, together.get_total_count() / TAIL_COUNT_MIN))
    places = [step / STEPS_PER_NINE for step in range(2, math.floor(last * STEPS_PER_NINE) + 1)]
    return tuple((place, together.get_value_at_percentile(100 * (1 - 10.0**-place)) / US_PER_MS) for place in places)


HIGHEST_US = 120_000_000
"""The largest latency in a histogram, in µs. No load generator waits that long for a reply."""
DIGITS = 3
"""The significant digits of a histogram. Three suffice, since two measurements always differ by more than 0.1 %."""


def histogram(counts: Mapping[int, int]) -> Any:
    """Build an HDR histogram from ``counts``, which maps a latency in µs to the number of operations with it."""
    from hdrh.histogram import HdrHistogram  # It is in the extra `bench`, which reading a run does not need.

    kept = HdrHistogram(1, HIGHEST_US, DIGITS)
    for value, count in counts.items():
        kept.record_value(min(max(value, 1), HIGHEST_US), count)
    return kept


def counts_of(encoded: str) -> Counter[int]:
    """Decode a sample's histogram into a mapping from latency in µs to the number of operations."""
    from hdrh.histogram import HdrHistogram

    decoded = HdrHistogram.decode(encoded)  # Its own iterator is slow at the many empty buckets.
    filled = [(decoded.get_value_from_index(index), count) for index, count in enumerate(decoded.counts) if count]
    return Counter({decoded.get_highest_equivalent_value(value): count for value, count in filled})


def p99_ms(counts: Mapping[int, int]) -> float:
    """Return the p99 in ms of ``counts``, which maps a latency in µs to a number of operations; 0 if it is empty."""
    return (percentiles.percentile(99, counts) or 0) / US_PER_MS
