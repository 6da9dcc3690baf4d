"""Which connections a system tries and gets, and which blocks are believed."""

import pytest
from dkv_harness.bench import fairness
from dkv_harness.bench.contenders import ONE_EACH


@pytest.mark.parametrize(
    ("in_flight", "nodes", "tried"),
    [(1, 1, (1,)), (1, 3, (1,)), (16, 1, (16, 4, 1)), (1_024, 1, (1_024, 16, 4, 1)), (64, 3, (64, 48, 12, 3))],
)
def test_the_connection_counts_to_try_scale_with_node_count_up_to_the_requests_in_flight(
    in_flight: int, nodes: int, tried: tuple[int, ...]
) -> None:
    assert fairness.candidates(in_flight, (1, 4, 16, ONE_EACH), nodes) == tried


@pytest.mark.parametrize(
    ("rates", "best", "is_past"),
    [
        ({64: 100}, 64, False),
        ({64: 100, 16: 100}, 16, False),
        ({64: 100, 16: 60}, 64, False),
        ({64: 100, 16: 30}, 64, True),
        ({64: 10, 16: 100}, 16, False),
        ({64: 0}, 64, False),
    ],
)
def test_the_search_for_the_best_connection_count_stops_once_throughput_falls(
    rates: dict[int, float], best: int, is_past: bool
) -> None:
    assert (fairness.best(rates), fairness.is_past_best(rates)) == (best, is_past)


@pytest.mark.parametrize(("served", "counts"), [(0, False), (999, False), (1_000, True), (1_080, True), (1_081, False)])
def test_a_result_is_valid_only_if_server_counters_closely_match_the_replies(served: int, counts: bool) -> None:
    assert (fairness.disagreement(served, replies=1_000, unsure=64) == "") is counts


def test_the_server_counter_check_accepts_forwarded_requests_being_counted_twice() -> None:
    found = [fairness.disagreement(served, 1_000, 0, may_relay=True) == "" for served in (999, 2_000, 3_000)]
    assert found == [False, True, False]


METRICS = """\
# TYPE asked_total counter
asked_total{code="200",route="/"} 1.2e+06
asked_total{code="200",route="/status"} 7.0
asked_total{code="503",route="/"} 3.0
asked_total_bytes{code="200"} 9.0
# TYPE plain_total counter
plain_total 5.0
# TYPE unused_total counter
"""


def test_reading_a_prometheus_counter_sums_the_series_with_matching_labels() -> None:
    assert fairness.counter(METRICS, "asked_total", ['code="200"'], ['route="/status"']) == 1_200_000
    found = [fairness.counter(METRICS, f"{name}_total", ()) for name in ("asked", "plain", "unused", "unknown")]
    assert found == [1_200_010, 5, 0, None]
