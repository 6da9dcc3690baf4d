"""What a shaped line does to packets."""

import random

import pytest
from dkv_harness.faults.injectors.relay import Line
from dkv_harness.interfaces import Shape

PACKETS, GAP_S = 1000, 0.001


def arrivals(shape: Shape) -> list[list[float]]:
    line, rng = Line(shape), random.Random(1)
    return [line.arrivals(number * GAP_S, 1000, rng) for number in range(PACKETS)]


@pytest.mark.parametrize(
    ("shape", "count", "delay_s_min", "delay_s_max", "is_in_order"),
    [
        (Shape(), PACKETS, 0.0, 0.0, True),
        (Shape(delay_s=0.1), PACKETS, 0.1, 0.1, True),
        (Shape(delay_s=0.1, jitter_s=0.05), PACKETS, 0.1, 0.15, True),
        (Shape(reorder=0.3, jitter_s=0.05), PACKETS, 0.0, 0.05, False),
        (Shape(loss=0.3), 0.7 * PACKETS, 0.0, 0.0, True),
        (Shape(duplicate=0.5), 1.5 * PACKETS, 0.0, 0.0, True),
        (Shape(rate_bytes_s=100_000), 200, 0.01, 1.01, True),  # what a second takes, and what waits for a second more
    ],
)
def test_simulated_network_conditions_give_the_expected_packet_count_delay_and_order(
    shape: Shape, count: float, delay_s_min: float, delay_s_max: float, is_in_order: bool
) -> None:
    each = arrivals(shape)
    times_s = [at_s for its in each for at_s in its]
    delays_s = [at_s - number * GAP_S for number, its in enumerate(each) for at_s in its]
    assert len(times_s) == pytest.approx(count, rel=0.05)
    assert delay_s_min - 1e-9 <= min(delays_s) <= max(delays_s) == pytest.approx(delay_s_max, abs=0.002)
    assert (times_s == sorted(times_s)) == is_in_order
