"""That the draws follow the law, and can be repeated."""

import random
import tracemalloc
from collections import Counter

import pytest
from dkv_harness.workloads.zipf import TABLE_RANKS, Zipf
from hypothesis import given
from hypothesis import strategies as st

DRAWS = 20_000
COUNTS = st.integers(1, 500) | st.integers(TABLE_RANKS - 2, 10**8)


@given(count=COUNTS, exponent=st.floats(0, 100), seed=st.integers(0, 2**32))
def test_ranks_are_within_bounds(count: int, exponent: float, seed: int) -> None:
    assert 0 <= Zipf(count, exponent).draw(random.Random(seed)) < count


@pytest.mark.parametrize(("exponent", "rank"), [(0.0, 0), (0.0, 9), (0.99, 0), (0.99, 1), (2.0, 0), (2.0, 3)])
def test_rank_frequencies_follow_the_zipf_distribution(exponent: float, rank: int) -> None:
    rng, zipf = random.Random(42), Zipf(10, exponent)
    drawn = Counter(zipf.draw(rng) for _ in range(DRAWS))
    expected = (rank + 1) ** -exponent / sum((other + 1) ** -exponent for other in range(10))
    assert drawn[rank] / DRAWS == pytest.approx(expected, abs=0.015)


def test_the_same_seed_draws_the_same_ranks() -> None:
    zipf = Zipf(1000, 0.99)
    once, again = random.Random(3), random.Random(3)
    assert [zipf.draw(once) for _ in range(50)] == [zipf.draw(again) for _ in range(50)]


@pytest.mark.parametrize(("count", "exponent"), [(0, 1.0), (10, -0.1)])
def test_an_invalid_count_or_exponent_is_refused(count: int, exponent: float) -> None:
    with pytest.raises(ValueError, match="Zipf needs"):
        Zipf(count, exponent)


@pytest.mark.parametrize("exponent", [0.0, 0.5, 0.99, 1.0, 1.2])
def test_ranks_beyond_the_precomputed_table_follow_the_zipf_distribution(exponent: float) -> None:
    count = 20 * TABLE_RANKS
    rng, zipf = random.Random(42), Zipf(count, exponent)
    drawn = [zipf.draw(rng) for _ in range(DRAWS)]
    weights = [(rank + 1) ** -exponent for rank in range(count)]
    for first in (TABLE_RANKS, 2 * TABLE_RANKS, 10 * TABLE_RANKS):
        share = sum(rank >= first for rank in drawn) / DRAWS
        assert share == pytest.approx(sum(weights[first:]) / sum(weights), abs=0.01)


def test_all_ranks_are_equally_likely_with_exponent_zero_even_beyond_the_precomputed_table(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("dkv_harness.workloads.zipf.TABLE_RANKS", 2)
    monkeypatch.setattr("dkv_harness.workloads.zipf._TAIL_START", 2.5)
    rng, zipf = random.Random(42), Zipf(5, 0)
    drawn = Counter(zipf.draw(rng) for _ in range(DRAWS))
    assert {rank: round(times / DRAWS, 1) for rank, times in drawn.items()} == dict.fromkeys(range(5), 0.2)


def test_a_hundred_million_ranks_take_less_than_a_megabyte() -> None:
    tracemalloc.start()
    try:
        zipf = Zipf(100_000_000, 0.99)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    rng = random.Random(1)
    assert peak_bytes < 1_000_000
    assert max(zipf.draw(rng) for _ in range(1_000)) > 50_000_000
