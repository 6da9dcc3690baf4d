"""The keys of YCSB's workloads."""

from __future__ import annotations

import json

import pytest
from dkv_harness.load.records import BATCH_BYTES_MAX, Records, batches, key
from dkv_harness.workloads.ycsb import WORKLOADS


@pytest.mark.parametrize(("keys", "size"), [(1, 0), (1_001, 100), (40, 100_000)])
def test_each_record_is_written_once_in_batches_that_a_node_takes(keys: int, size: int) -> None:
    made = list(batches(keys, "v" * size))
    assert [command["key"] for batch in made for command in batch] == [key(number) for number in range(keys)]
    assert all(len(batch) <= 1_024 and len(json.dumps(batch)) <= BATCH_BYTES_MAX for batch in made)


def test_d_reads_the_newest_keys_that_were_acknowledged() -> None:
    records, there = Records(WORKLOADS["ycsb-d"], 3, "x"), [key(number) for number in range(3)]
    for number in range(20):
        name = records.new()
        assert name not in there
        if number % 4:
            records.inserted(name)
            there.append(name)
        assert [records.chosen(rank) for rank in range(3)] == there[:-4:-1]


def test_a_scan_begins_with_the_chosen_key() -> None:
    records, there = Records(WORKLOADS["ycsb-e"], 10, "x"), [key(number) for number in range(10)]
    for rank in range(10):
        assert min(name for name in there if name > records.before(rank)) == records.chosen(rank)
