"""Users count as stopped only if they have run, and stay away although Locust wants them."""

import pytest
from dkv_harness.load.counters.stopped_users import StoppedUsers


@pytest.mark.parametrize(
    ("targets", "running", "stopped"),
    [
        ([9] * 5, [9, 9, 4, 4, 4], 5),
        ([9] * 5, [1, 2, 3, 4, 5], 0),
        ([9] * 5, [9, 9, 9, 9, 0], 0),
        ([9] * 5, [9, 4, 4, 4, 9], 0),
        ([9, 2, 2, 2, 2], [9, 7, 2, 2, 2], 0),
        ([9, 2, 9, 9, 9], [9, 2, 3, 4, 5], 0),
    ],
)
def test_users_count_as_stopped_only_if_they_had_started_and_do_not_come_back(targets, running, stopped) -> None:
    users = StoppedUsers()
    for now_s, counts in enumerate(zip(targets, running, strict=True)):
        users.note(now_s, *counts)
    assert users.count == stopped
