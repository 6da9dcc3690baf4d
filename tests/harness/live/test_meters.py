"""Rates and quantiles from two readings of the nodes' counters."""

import pytest
from dkv_harness.live.meters import Buckets, Meters, StoreSize, quantile, read, store_size, traffic

INF = float("inf")


def exposition(sets: int, misses: int, slow: int) -> str:
    """As a node writes it: ``sets`` of 1 ms at most, ``slow`` ones of 4 ms at most."""
    route = 'route="/v1/kv/{key}"'
    return f"""# HELP dkv_http_requests_total HTTP requests answered.
dkv_http_requests_total{{code="200",method="PUT",{route}}} {sets}.0
dkv_http_requests_total{{code="404",method="GET",{route}}} {misses}.0
dkv_http_requests_total{{code="200",method="GET",route="/status"}} 99.0
dkv_http_request_duration_seconds_bucket{{le="0.001",{route}}} {sets}.0
dkv_http_request_duration_seconds_bucket{{le="0.004",{route}}} {sets + slow}.0
dkv_http_request_duration_seconds_bucket{{le="+Inf",{route}}} {sets + slow}.0
dkv_raft_commit_duration_seconds_bucket{{le="0.001"}} {sets}.0
dkv_raft_commit_duration_seconds_bucket{{le="+Inf"}} {sets}.0
"""


def test_throughput_and_latency_come_from_the_difference_of_two_counter_readings() -> None:
    before = {"n1": read(exposition(100, 5, 0), 10.0), "n2": read(exposition(50, 0, 0), 10.0)}
    after = {"n1": read(exposition(300, 25, 0), 12.0), "n2": read(exposition(50, 0, 0), 12.0)}
    found = traffic(before, after)
    assert found.writes.per_s == 100
    (route,) = found.routes
    assert (route.route, route.pace.per_s) == ("/v1/kv/{key}", 110)
    assert [(row.method, row.code, row.per_s) for row in route.answers] == [("GET", "404", 10), ("PUT", "200", 100)]
    assert route.pace.p50_s == pytest.approx(0.0005)


def test_the_counters_of_a_restarted_node_are_counted_from_zero() -> None:
    before, after = {"n1": read(exposition(1000, 0, 0), 10.0)}, {"n1": read(exposition(20, 0, 0), 12.0)}
    assert traffic(before, after).writes.per_s == 10


def test_no_traffic_rates_are_computed_until_the_counters_were_read_twice() -> None:
    reading = {"n1": read(exposition(1000, 0, 0), 10.0)}
    assert traffic({}, reading) == traffic(reading, reading)
    assert traffic({}, reading).routes == ()


@pytest.mark.parametrize(
    ("buckets", "share", "seconds"),
    [
        ({0.001: 0, 0.002: 100, INF: 100}, 0.5, 0.0015),
        ({0.001: 50, 0.002: 100, INF: 100}, 0.5, 0.001),
        ({0.001: 98, 0.002: 98, 0.004: 100, INF: 100}, 0.99, 0.003),
        ({0.001: 0, INF: 10}, 0.99, 0.001),
        ({0.001: 0, INF: 0}, 0.5, None),
        ({}, 0.5, None),
    ],
)
def test_quantiles_are_estimated_from_histogram_buckets(buckets: Buckets, share: float, seconds: float | None) -> None:
    assert quantile(buckets, share) == (None if seconds is None else pytest.approx(seconds))


def test_reads_and_writes_are_added_up_over_their_commands() -> None:
    def reading(count: int, at_s: float) -> Meters:
        lines = [
            f'dkv_command_duration_seconds_bucket{{command="{command}",kind="{kind}",le="{bound}"}} {count}.0'
            for command, kind in (("get", "read"), ("scan", "read"), ("set", "write"))
            for bound in ("0.001", "+Inf")
        ]
        return read("\n".join(lines), at_s)

    kinds = traffic({"n1": reading(10, 0.0)}, {"n1": reading(30, 2.0)}).kinds
    assert {kind: pace.per_s for kind, pace in kinds.items()} == {"read": 20, "write": 10}


def test_the_stores_size_counts_each_groups_keys_once() -> None:
    def reading(keys: dict[int, int], memory_bytes: int) -> Meters:
        lines = [f'dkv_group_keys{{group="{group}"}} {count}.0' for group, count in keys.items()]
        lines += [f"dkv_kv_keys {sum(keys.values())}.0", f"dkv_kv_memory_bytes {memory_bytes}.0"]
        return read("\n".join([*lines, "dkv_kv_memory_limit_bytes 1e+06"]), 0.0)

    assert store_size([reading({1: 5, 2: 7}, 100), reading({1: 4, 3: 9}, 200)]) == StoreSize(21, 200, 1_000_000)
    assert store_size([read("", 0.0)]) is None
