"""The counts that nodes report in their status. Real nodes' logs are in ``tests/system/chaos/test_episodes.py``."""

from dkv_harness.experiment.rare_states import StatusCounts
from dkv_harness.survey.status import NodeStatus


def test_status_totals_sum_the_highest_count_of_each_process():
    counts = StatusCounts()
    for node, pid, count in (("n1", 10, 2), ("n1", 10, 5), ("n1", 10, 4), ("n1", 11, 1), ("n2", 12, 3)):
        counts.feed({node: NodeStatus(pid=pid, catch_up={"full_windows": count, "of a later version": 1})})
    assert {state: count for state, count in counts.totals().items() if count} == {"full replication window": 9}
