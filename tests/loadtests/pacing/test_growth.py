"""Users are added quickly for a slow cluster, and slowly by a generator that is short of time."""

import pytest
from dkv_harness.load.pacing.growth import DiallingGrowth, Growth


def test_users_are_added_slowly_if_the_load_generator_is_busy_but_fast_if_the_cluster_is_slow():
    now_s = awake_s = 0.0
    growth = Growth(lambda: awake_s, now_s)
    for share, gap_ms, expected in ((0.3, 1, 1000), (0.9, 1, 50), (0.9, 9999, 1000), (0.9, 5, 1000), (0.3, 1, 1000)):
        added = []
        for tick in range(1_200):
            now_s += 0.001
            awake_s += 0.001 * share
            if tick % gap_ms == 0:
                growth.note_answer(now_s)
            growth.follow(now_s)
            added.append(growth.take(1, now_s))
        assert sum(added[200:]) == pytest.approx(expected, rel=0.1)


@pytest.mark.parametrize(
    ("handshake_s", "other_share", "is_stalled", "expected_per_s"),
    [(0.002, 0, True, 125), (0.01, 0, True, 25), (0.01, 0, False, 50), (0.01, 0.9, True, 2), (0.01, 0.9, False, 2)],
)
def test_users_that_open_connections_are_added_only_with_spare_cpu_time(
    handshake_s, other_share, is_stalled, expected_per_s
):
    awake_s = 0.0
    growth = DiallingGrowth(lambda: awake_s, 0.0)
    added = 0
    for tick in range(10_000):
        now_s = tick / 1000
        if not is_stalled:
            growth.note_answer(now_s)
        growth.follow(now_s)
        count = growth.take(100, now_s)
        added += count
        awake_s += other_share / 1000 + count * handshake_s
    assert added / 10 == pytest.approx(expected_per_s, rel=0.3)
