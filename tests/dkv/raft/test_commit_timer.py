"""The timer of commits tells a delayed link from a full one."""

import pytest

from dkv.raft.commit_timer import CommitTimer


def timed(commits):
    """Return the timer after these commits, each given as kB in flight and milliseconds."""
    timer = CommitTimer()
    for index, (in_flight_kb, took_ms) in enumerate(commits, 1):
        timer.start(index, in_flight_kb * 1000, now=10 * index)
        timer.committed(index, now=10 * index + took_ms / 1000)
    return timer


DELAYED = {
    "a delay begins": [(20, 2), (20, 400), (640, 410)],
    "a delay begins on a busy machine": [(100, 40), (140, 416), (583, 392)],
    "a delay begins during a commit": [(20, 2), (40, 200), (500, 400), (640, 450)],
}
NOT_DELAYED = {
    "one slow commit": [(20, 2), (20, 400)],
    "a burst fills the link": [(1, 2), (32, 13), (1000, 400), (1000, 420)],
    "a growing load fills the link": [(size_kb, size_kb / 2.5) for size_kb in range(20, 2000, 20)],
    "the load falls on a full link": [(size_kb, size_kb / 2.5) for size_kb in range(2000, 20, -20)],
    "a lost packet on a full link": [(1000, 400), (1000, 1500), (1000, 400)],
    "a delayed link then fills": [(20, 100), (200, 110), (2000, 800)],
}


@pytest.mark.parametrize("case", DELAYED)
def test_commits_that_are_as_slow_with_few_bytes_as_with_many_show_a_delay(case):
    assert timed(DELAYED[case]).is_delayed


@pytest.mark.parametrize("case", NOT_DELAYED)
def test_commits_that_take_longer_with_more_bytes_show_no_delay(case):
    assert not timed(NOT_DELAYED[case]).is_delayed


def test_the_commit_of_an_earlier_entry_does_not_stop_the_timer():
    timer = CommitTimer()
    timer.start(5, 100, now=0)
    timer.committed(4, now=1)
    assert timer.is_running
