"""Spreads, pairs, ratios: tables and properties."""

import math
import statistics as library
from collections import Counter
from random import Random

import msgspec
import pytest
from dkv_harness.results import statistics
from dkv_harness.results.measurements import Figure
from dkv_harness.results.statistics import Interval, spread
from hdrh.histogram import HdrHistogram
from hypothesis import given
from hypothesis import strategies as st

from tests.harness.bench import synthetic

VALUES = st.lists(st.floats(0.001, 1e6), min_size=2, max_size=30)


@given(VALUES)
def test_summary_statistics_contain_minimum_maximum_count_and_ordered_quartiles(values: list[float]) -> None:
    found = spread(values)
    assert found.low <= found.percentile(0.25) <= found.median <= found.percentile(0.75) <= found.high
    assert (found.low, found.high, found.count) == (min(values), max(values), len(values))


@pytest.mark.parametrize(
    ("values", "relative"),
    [
        ([8.0, 10.0, 11.0], 0.3),
        ([5.0, 5.0], 0.0),
        ([0.0, 0.0], 0.0),
        ([0.0, 0.0, 1.0], math.inf),
        ([math.inf] * 2, 0.0),
    ],
)
def test_the_relative_spread_is_the_range_divided_by_the_median(values: list[float], relative: float) -> None:
    assert spread(values).relative == pytest.approx(relative)


def test_infinite_values_count_towards_the_median() -> None:
    assert spread([1.0, 2.0, math.inf]).median == 2.0
    assert spread([1.0, 2.0, 3.0, math.inf]).median == 2.5
    assert spread([1.0, math.inf]).median == math.inf


def test_summary_statistics_reject_an_empty_list_and_nan() -> None:
    with pytest.raises(AssertionError, match="nothing"):
        spread([])
    with pytest.raises(AssertionError, match="not a number"):
        spread([1.0, math.nan])


def test_samples_are_paired_only_within_the_same_round() -> None:
    cell = synthetic.set_cell()
    ours = [synthetic.sample(Random(1), "dkv", cell, number, completed=1_000 * (number + 1)) for number in (0, 1, 2)]
    theirs = [synthetic.sample(Random(1), "etcd", cell, number, completed=500) for number in (3, 2, 0)]
    assert statistics.pairs(ours, theirs, statistics.rate) == ((200.0, 100.0), (600.0, 100.0))
    found = statistics.ratios(statistics.pairs(ours, theirs, statistics.rate))
    assert found is not None
    assert found.values == (2.0, 6.0)
    assert statistics.ratios(()) is None


def test_a_round_without_any_answer_gives_that_system_the_worst_possible_ratio() -> None:
    cell = synthetic.set_cell()
    ours = [synthetic.sample(Random(1), "dkv", cell, number, completed=done) for number, done in enumerate((0, 0, 500))]
    theirs = [
        synthetic.sample(Random(1), "etcd", cell, number, completed=done) for number, done in enumerate((0, 500, 0))
    ]
    assert [statistics.ratio(*pair) for pair in statistics.pairs(ours, theirs, statistics.rate)] == [0.0, math.inf]
    slow = statistics.pairs(ours, theirs, statistics.p99)
    assert [statistics.ratio(*pair) for pair in slow] == [math.inf, 0.0]


def test_samples_are_grouped_by_workload_and_system_and_sorted_by_round() -> None:
    cells = [synthetic.set_cell(), synthetic.set_cell(256)]
    samples = synthetic.samples(Random(1), 3, ("dkv", "etcd"), cells)
    found = statistics.by_cell(reversed(samples))
    assert set(found) == set(cells)
    assert [sample.round for sample in found[cells[0]]["etcd"]] == [0, 1, 2]


def test_results_with_different_key_counts_are_grouped_separately() -> None:
    one = Figure(system="dkv", name="restart", round=0, value=1.0, unit="s", keys=1)
    two = msgspec.structs.replace(one, keys=2)
    assert [list(systems) for systems in statistics.by_figure([one, two, one]).values()] == [["dkv"], ["dkv"]]


def test_server_cpu_time_per_operation_is_computed_in_microseconds() -> None:
    cell = synthetic.set_cell()
    sample = synthetic.sample(Random(1), "dkv", cell, 0, completed=1_000_000, duration_s=10.0, server_cores=1.5)
    assert statistics.cpu_us(sample) == pytest.approx(15.0)


# Bootstrap intervals: what they must contain, how sure they may be, and that they cover what they claim.


SERIES = st.lists(st.floats(1.0, 1e5), min_size=3, max_size=12)
FEW = 100
"""Resamples of a property: enough for a median, which is what is looked at."""


@given(SERIES, st.integers(0, 9))
def test_the_confidence_interval_of_a_median_lies_within_the_range_of_the_values(
    values: list[float], seed: int
) -> None:
    found = statistics.of_median(values, Random(seed), FEW)
    assert min(values) <= found.low <= found.high <= max(values)


def test_with_few_rounds_the_confidence_interval_spans_all_values_at_a_level_below_95_per_cent() -> None:
    found = statistics.of_median([1.0, 2.0, 3.0, 4.0, 5.0], Random(1))
    assert found == Interval(1.0, 5.0, 0.9375)
    assert statistics.of_median([1.0, 2.0, 3.0], Random(1)).level == 0.75
    assert statistics.of_median([7.0], Random(1)) == Interval(7.0, 7.0, 0.0)
    assert statistics.of_median([float(value) for value in range(20)], Random(1)).level == 0.95


def test_the_same_seed_gives_the_same_confidence_interval() -> None:
    a, b = [3.0, 4.0, 5.5, 6.0], [1.0, 1.5, 1.2, 1.3]
    assert statistics.of_ratio_of_medians(a, b, Random(3)) == statistics.of_ratio_of_medians(a, b, Random(3))


def test_the_ratio_to_a_median_of_zero_is_infinite() -> None:
    assert statistics.of_ratio_of_medians([1.0] * 5, [0.0] * 5, Random(1)) == Interval(math.inf, math.inf, 0.9375)


@pytest.mark.parametrize(
    ("interval", "above", "below"),
    [
        (Interval(1.01, 1.2, 0.95), True, False),
        (Interval(0.8, 0.99, 0.75), False, True),
        (Interval(0.9, 1.1, 0.95), False, False),
        (Interval(1.0, 1.2, 0.95), False, False),
        (Interval(2.0, 2.0, 0.5), False, False),
        (Interval(0.5, 0.5, 0.0), False, False),
    ],
)
def test_a_ratio_from_only_one_or_two_rounds_is_never_significant(interval: Interval, above: bool, below: bool) -> None:
    assert (interval.is_above_one, interval.is_below_one) == (above, below)


@pytest.mark.slow
def test_the_ratio_interval_covers_the_true_ratio_at_its_stated_confidence() -> None:
    """400 experiments of 15 rounds; the true ratio of medians is 2. Seeded: this is arithmetic, not luck."""
    rng, covered = Random(11), 0
    for _ in range(400):
        ours = [2 * math.exp(rng.gauss(0, 0.2)) for _ in range(15)]
        theirs = [math.exp(rng.gauss(0, 0.2)) for _ in range(15)]
        covered += statistics.of_ratio_of_medians(ours, theirs, rng, 200).holds(2.0)
    assert 0.92 <= covered / 400 <= 0.99


def test_paired_ratios_detect_a_difference_despite_noise_common_to_both_systems() -> None:
    """Rounds in which the whole machine is three times as slow: apart nothing can be said, pair by pair all."""
    rng = Random(2)
    luck = [rng.choice((1.0, 3.0)) for _ in range(9)]
    ours = [1_200 / each * rng.uniform(0.99, 1.01) for each in luck]
    theirs = [1_000 / each * rng.uniform(0.99, 1.01) for each in luck]
    assert statistics.of_ratio_of_medians(ours, theirs, rng).holds(1.0)
    pairs = list(zip(ours, theirs, strict=True))
    found = statistics.of_median([a / b for a, b in pairs], rng)
    assert 1.15 < found.low <= library.median([a / b for a, b in pairs]) <= found.high < 1.25


# How long operations took.


COUNTS = st.dictionaries(st.integers(1, 5_000), st.integers(1, 50), min_size=1, max_size=40)


@given(COUNTS)
def test_an_encoded_histogram_preserves_the_count_maximum_and_p99(counts: dict[int, int]) -> None:
    kept = HdrHistogram.decode(statistics.histogram(counts).encode())
    everything = sorted(Counter(counts).elements())
    assert kept.get_total_count() == len(everything)
    assert kept.get_max_value() == pytest.approx(everything[-1], rel=0.002)
    p99_us = statistics.p99_ms(counts) * 1_000
    assert sum(value <= 1.002 * p99_us for value in everything) >= round(len(everything) * 0.99)
    assert sum(value < 0.998 * p99_us for value in everything) <= len(everything) * 0.99 + 0.5


def test_the_p99_of_an_empty_histogram_is_zero() -> None:
    assert statistics.p99_ms({}) == 0.0
