"""Counting in batches gives the results of counting each request."""

from random import Random
from types import SimpleNamespace

import pytest
from dkv_harness.load.counters.ledger import Ledger


@pytest.mark.parametrize("seed", range(3))
def test_batches_count_as_single_requests_do(monkeypatch, seed):
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.light import tally
    from locust.stats import RequestStats

    rng = Random(seed)
    now_s = 10.0
    clock = SimpleNamespace(monotonic=lambda: now_s, origin_s=1_000, now_s=lambda: 1_000 + now_s)
    monkeypatch.setattr(tally, "time", clock)
    monkeypatch.setattr(tally, "CLOCK", clock)
    ledgers = single, batched = Ledger(1_010), Ledger(1_010)
    statistics = single_stats, batched_stats = RequestStats(), RequestStats()
    for ledger in ledgers:
        ledger.keeps_seconds = ledger.keeps_requests = True
    batches = tally.Tally(batched, batched_stats, None)
    for _ in range(3_000):
        now_s += rng.randrange(8) / 2**12
        operation, node = rng.choice(["get", "set", "delete"]), rng.choice("ab")
        took_s = rng.randrange(1, 20) / 2**6  # These are whole microseconds, and exact as floats.
        batches.note(operation, node, now_s - took_s, 30)
        single.note(1_000 + now_s, took_s, "POST", f"kv:{operation}", "", node=node)
        single.timeline.shares.answered(node, 1_000 + now_s)
        single_stats.log_request("POST", f"kv:{operation}", took_s * 1e3, 30)
    batches.flush()

    def results(ledger):
        window, timeline = ledger.window, ledger.timeline
        return (
            (window.latencies.result(3), window.by_node.record(3, {}, window.latencies.reads)),
            (window.last_s, window.answered, ledger.log.requests()),
            [timeline.during([at_s]) for at_s in range(1_009, 1_015)],
            (sorted(timeline.shares.take()), {(*key, round(ms)) for *key, ms in timeline.by_name.take()}),
        )

    def of_locust(stats):
        return [
            (each.name, each.num_requests, each.response_times, each.total_content_length, each.avg_response_time)
            for each in (stats.total, *sorted(stats.entries.values(), key=lambda entry: entry.name))
        ]

    assert results(batched) == results(single)
    for found, expected in zip(*map(of_locust, statistics), strict=True):
        assert found[:2] == expected[:2]
        assert (sum(found[2].values()), found[3]) == (sum(expected[2].values()), expected[3])
        assert found[4] == pytest.approx(expected[4], rel=0.001)
    assert batched_stats.total.median_response_time == single_stats.total.median_response_time
