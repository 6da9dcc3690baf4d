"""That the workloads are YCSB's: their mixes, their popular records and their scans."""

import random
from collections import Counter

import pytest
from dkv_harness.workloads.ycsb import WORKLOADS, scan_keys

DRAWS = 10_000


@pytest.mark.parametrize(
    ("name", "shares"),
    [
        ("ycsb-a", {"read": 0.5, "update": 0.5}),
        ("ycsb-b", {"read": 0.95, "update": 0.05}),
        ("ycsb-c", {"read": 1.0}),
        ("ycsb-d", {"read": 0.95, "insert": 0.05}),
        ("ycsb-e", {"scan": 0.95, "insert": 0.05}),
        ("ycsb-f", {"read": 0.5, "read-modify-write": 0.5}),
    ],
)
def test_operation_frequencies_match_the_percentages_of_each_workload(name: str, shares: dict[str, float]) -> None:
    rng = random.Random(1)
    drawn = Counter(WORKLOADS[name].operation(rng).value for _ in range(DRAWS))
    assert {operation: count / DRAWS for operation, count in drawn.items()} == pytest.approx(shares, abs=0.015)
    assert sum(WORKLOADS[name].per_cent.values()) == 100


@pytest.mark.parametrize("loaded", [1, 2, 100, 1_000, 4_096, 9_973])
def test_popularity_ranks_map_one_to_one_to_the_loaded_records(loaded: int) -> None:
    assert sorted(WORKLOADS["ycsb-a"].record(rank, loaded, 7) for rank in range(loaded)) == list(range(loaded))


@pytest.mark.parametrize("loaded", [1_000, 10_000, 1_000_000])
def test_popular_records_are_spread_over_the_whole_key_range(loaded: int) -> None:
    assert {WORKLOADS["ycsb-e"].record(rank, loaded) * 4 // loaded for rank in range(20)} == {0, 1, 2, 3}


@pytest.mark.parametrize(("rank", "inserted", "record"), [(0, 0, 99), (99, 0, 0), (0, 5, 104), (5, 5, 99)])
def test_the_latest_record_is_the_most_popular_in_ycsb_d(rank: int, inserted: int, record: int) -> None:
    assert WORKLOADS["ycsb-d"].record(rank, 100, inserted) == record


def test_scan_lengths_cover_the_range_from_one_to_a_hundred_keys() -> None:
    rng = random.Random(1)
    assert {scan_keys(rng) for _ in range(DRAWS)} == set(range(1, 101))
