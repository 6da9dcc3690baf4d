"""Users are added quickly for a slow cluster, and slowly by a generator that is short of time."""

import pytest
from dkv_harness.load.pacing.growth import Growth


def test_a_generator_adds_few_users_only_while_it_is_busy_and_gets_answers():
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
