"""Microseconds in, microseconds out, also by way of a worker's report."""

import json

import pytest
from dkv_harness.load.counters.latency import Latencies
from dkv_harness.results.statistics import HIGHEST_US


def measured() -> Latencies:
    latencies = Latencies()
    for micros in range(1, 1001):
        latencies.succeeded("kv:get", micros / 1e6)
    latencies.failed("kv:set", "NO_LEADER")
    latencies.failed("kv:set", "NO_LEADER")
    return latencies


def test_the_latency_table_shows_counts_rates_percentiles_and_failures_by_code() -> None:
    head, gets, failed, by_code = measured().lines(seconds=10)
    assert " ".join(gets.split()) == "kv:get 1000 100.0 500 µs 900 µs 990 µs 999 µs 1.00 ms"
    assert head.split()[:2] == ["name", "succeeded"]
    assert failed.split()[0] == "failed"
    assert by_code.split() == ["kv:set", "2", "NO_LEADER"]


def test_latencies_reported_by_a_worker_are_added_to_those_of_the_master() -> None:
    sent = json.loads(json.dumps(measured().encode()))
    master = measured()
    master.add(sent)
    _, gets, _, by_code = master.lines(seconds=10)
    assert gets.split()[1:4] == ["2000", "200.0", "500"]
    assert by_code.split() == ["kv:set", "4", "NO_LEADER"]


@pytest.mark.parametrize(("seconds", "micros"), [(0.0, 1), (1e9, HIGHEST_US)])
def test_extreme_latencies_are_clamped_to_the_range_of_the_histogram(seconds: float, micros: int) -> None:
    latencies = Latencies()
    latencies.succeeded("kv:get", seconds)
    assert latencies.histogram().get_max_value() == pytest.approx(micros, rel=0.01)


def test_the_latency_table_says_no_failures_if_there_were_none() -> None:
    assert Latencies().lines(1)[-1] == "no failures"
