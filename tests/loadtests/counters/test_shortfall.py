"""The quiet window refuses the pace that the test's end would refuse."""

import pytest
from dkv_harness.load.counters import shortfall
from dkv_harness.load.counters.shortfall import is_short
from dkv_harness.load.counters.window import Window


@pytest.mark.parametrize(
    ("share", "test_s", "wanted"), [(0.995, 600, False), (0.95, 15, False), (0.95, 60, True), (0.9, 15, True)]
)
def test_a_rate_below_the_target_is_judged_the_same_in_a_short_window_and_in_the_whole_test(share, test_s, wanted):
    for seconds in (5, test_s):
        assert is_short(500 * seconds, round(share * 500 * seconds), seconds, test_s) is wanted


def test_the_message_about_a_missed_rate_says_that_custom_users_are_not_paced():
    window = Window(0)
    window.ended_s = 4
    window.latencies.succeeded("own", 0.001)
    assert shortfall.of_test(window, 100).endswith(shortfall.ONLY_OURS)
