"""The keys of YCSB's workloads."""

import json
import random
from collections import Counter

import pytest
from dkv_harness.load.clients.records import BATCH_BYTES_MAX, Records, batches, before, key
from dkv_harness.workloads import zipfian
from dkv_harness.workloads.ycsb import WORKLOADS
from dkv_harness.workloads.zipf import Zipf


@pytest.mark.parametrize(("keys", "size"), [(1, 0), (1_001, 100), (40, 100_000)])
def test_each_record_is_written_once_in_batches_within_the_size_limits(keys: int, size: int) -> None:
    made = list(batches(keys, "v" * size))
    assert [command["key"] for batch in made for command in batch] == [key(number) for number in range(keys)]
    assert all(len(batch) <= 1_024 and len(json.dumps(batch)) <= BATCH_BYTES_MAX for batch in made)


def drawn(records: Records, draws: int = 10_000) -> Counter[str]:
    rng = random.Random(1)
    return Counter(records.chosen(rng) for _ in range(draws))


def grown(workload: str, loaded: int, inserts: int, zipf: Zipf | None = None) -> tuple[Records, list[str]]:
    """The records, and the keys that are there, oldest first. Every fourth insert has failed."""
    records, there = Records(WORKLOADS[workload], loaded, "x", zipf), [key(number) for number in range(loaded)]
    for insert in range(inserts):
        number = records.new()
        assert records.name(number) not in there
        if insert % 4:
            records.inserted(number)
            there.append(records.name(number))
    return records, there


def test_the_zeta_function_matches_a_direct_sum_and_the_ycsb_constant() -> None:
    for count in (1, 2, 50, 51, 5_000):
        assert zipfian.zeta(count) == pytest.approx(sum(rank**-0.99 for rank in range(1, count + 1)), rel=1e-7)
    assert zipfian.zeta(zipfian.SCRAMBLED_RANKS) == pytest.approx(26.469028, rel=1e-7)


@pytest.mark.parametrize(("zipf", "share"), [(None, 0.13), (Zipf(1_000, 0.9), 0.31), (Zipf(1_000, 0), 0.02)])
def test_the_ten_most_popular_records_get_the_expected_share_of_requests(zipf: Zipf | None, share: float) -> None:
    counts = drawn(grown("ycsb-a", 1_000, 0, zipf)[0])
    assert sum(count for _, count in counts.most_common(10)) / counts.total() == pytest.approx(share, abs=0.015)


@pytest.mark.parametrize(("loaded", "inserts"), [(1, 0), (2, 0), (3, 20)])
@pytest.mark.parametrize("workload", ["ycsb-d", "ycsb-e"])
def test_random_key_choice_covers_exactly_the_existing_records(workload: str, loaded: int, inserts: int) -> None:
    records, there = grown(workload, loaded, inserts)
    assert set(drawn(records, 2_000)) == set(there)


@pytest.mark.parametrize("zipf", [None, Zipf(5, 1.5)])
def test_ycsb_workload_d_reads_the_newest_keys_most_often(zipf: Zipf | None) -> None:
    records, there = grown("ycsb-d", 5, 20, zipf)
    assert [name for name, _ in drawn(records).most_common(3)] == there[:-4:-1]


def test_inserted_keys_are_interleaved_with_the_preloaded_keys_in_sort_order() -> None:
    _, there = grown("ycsb-e", 100, 200)
    assert {name[:12] for name in there[100:]} == {name[:12] for name in there[:100]}
    for chosen in there:
        assert min(name for name in there if name > before(chosen)) == chosen
