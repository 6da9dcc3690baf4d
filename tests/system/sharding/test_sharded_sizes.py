"""What is allowed of one group's request must not outgrow an entry on its way between several."""

import pytest
from dkv_harness.pytest_plugin import MakeCluster

from dkv.client import Client, Get, Set


@pytest.mark.slow
def test_a_transaction_across_groups_can_read_more_data_than_fits_in_one_log_entry(dkv_cluster: MakeCluster) -> None:
    cluster, value = dkv_cluster(n=1, groups=2), "v" * 2**20
    large = [f"{{large}}{number}" for number in range(4)]
    anchor = next(key for key in "abcdefghij" if cluster.group_of(key) != cluster.group_of(large[0]))
    with Client(cluster.addresses, timeout=60) as client:
        for key in large:
            client.set(key, value)
        done = client.txn().then(Set(anchor, "1"), *map(Get, large)).commit()
    assert [answer.val == value for answer in done.answers[1:]] == [True] * 4
