"""A worker's clock is set from its master's messages, whatever its own clocks say."""

import pytest
from dkv_harness.load.roles.worker_clock import RoundTrip, corrected_origin_s, first_origin_s


@pytest.mark.parametrize(
    ("received_s", "origin_s"),
    [(50.25, 1_000), (50, 1_000), (7, 1_043), (49.5, 1_000.5), (900, 150)],
    ids=["same machine", "no delay", "booted later", "booted just later", "booted earlier"],
)
def test_the_first_time_message_from_the_master_sets_the_workers_clock_origin(received_s, origin_s):
    assert first_origin_s(1_000, 1_050, received_s) == origin_s


@pytest.mark.parametrize(
    ("origin_s", "trips", "corrected_s"),
    [
        (997.5, [(10, 1_010.25, 10.5)], 1_000),
        (4_600, [(10, 1_010.25, 10.5)], 1_000),
        (997.5, [(0, 1_008, 9), (10, 1_010.25, 10.5), (11, 1_011, 15)], 1_000),
        (1_000.125, [(10, 1_010.25, 10.5)], 1_000.125),
        (997.5, [], 997.5),
    ],
    ids=["behind", "ahead", "delayed trips", "within the trip", "no answer"],
)
def test_the_workers_clock_origin_is_corrected_by_the_shortest_round_trip(origin_s, trips, corrected_s):
    assert corrected_origin_s(origin_s, map(RoundTrip._make, trips)) == corrected_s
