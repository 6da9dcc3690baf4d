"""Which reports of a catch-up extend a deadline."""

import pytest

from dkv.protocol.backlogs import Backlog, ProgressDeadline


def backlog(mib, group=1, leader="n1", has_snapshot=False):
    return Backlog("n4", group, leader, mib << 20, has_snapshot)


@pytest.mark.parametrize(
    ("reports", "last_progress_at"),
    [
        pytest.param([backlog(9), backlog(8), backlog(7)], 3, id="shrinks"),
        pytest.param([backlog(9), backlog(8), backlog(8)], 2, id="stops"),
        pytest.param([backlog(9), backlog(12), backlog(11), backlog(14)], 1, id="falls further behind"),
        pytest.param([backlog(9), backlog(5), backlog(9), backlog(5)], 2, id="starts over"),
        pytest.param([backlog(2), backlog(9, has_snapshot=True), backlog(8, has_snapshot=True)], 3, id="snapshot"),
        pytest.param([backlog(2), backlog(9, leader="n2"), backlog(8, leader="n2")], 3, id="new leader"),
        pytest.param([backlog(2), backlog(9, group=2)], 2, id="next group"),
    ],
)
@pytest.mark.parametrize("is_fixed", [False, True])
def test_catch_up_progress_extends_the_deadline_unless_the_deadline_is_fixed(reports, last_progress_at, is_fixed):
    deadline = ProgressDeadline(30, 0, is_fixed=is_fixed)
    for now, report in enumerate(reports, 1):
        deadline.observe([report], now)
    assert deadline.ends_at == (30 if is_fixed else 30 + last_progress_at)


def test_catch_up_progress_is_summed_over_all_groups_of_a_node():
    deadline = ProgressDeadline(30, 0)
    deadline.observe([backlog(200), backlog(40, group=2)], 1)
    deadline.observe([backlog(140), backlog(32, group=2)], 2)
    assert deadline.progress == "n4: 68.0 of 240.0 MiB"
    deadline.observe([], 3)
    assert not deadline.progress
