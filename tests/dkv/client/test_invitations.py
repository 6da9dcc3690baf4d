"""A client sends its linearizable gets to a leader that invites them, and only while that is quicker."""

from collections import Counter
from functools import partial

import pytest

from dkv.client.requests import calls
from dkv.protocol import invitations
from tests.dkv.client.model import NODES, A, B, C, Cluster

GET = calls.get("k", "linearizable")


def servers(cluster, call=GET, *, count=30, gap_s=0.01, after_s=0.0):
    """Make the calls, and count the nodes that have served them."""
    run = cluster.run
    for number in range(count):
        run.after(after_s + number * gap_s, partial(run.call, call))
    run.finish()
    return Counter(trace.end.node for trace in run.traces[-count:])


@pytest.fixture
def cluster():
    cluster = Cluster(1)
    cluster.invites = True
    return cluster


def test_gets_go_to_the_leader_only_while_it_sends_the_read_here_header(cluster):
    assert servers(cluster)[A] >= 28
    cluster.run.after(0.1, partial(setattr, cluster, "invites", False))
    assert 15 <= servers(cluster)[A] <= 19


def test_gets_follow_a_new_leader(cluster):
    cluster.run.after(0.1, partial(cluster.elect, B))
    assert servers(cluster)[B] >= 17


def test_gets_stop_preferring_the_leader_once_the_read_here_header_has_expired(cluster):
    assert servers(cluster, gap_s=2 * invitations.VALID_S)[A] < 20


def test_gets_without_a_consistency_guarantee_are_spread_over_all_nodes_despite_a_read_here_header(cluster):
    cluster.run.nodes.hear_invitation(A, {"x-dkv-read-here": "1"}, cluster.run.now)
    assert min(map(servers(cluster, calls.get("k", "none")).__getitem__, NODES)) >= 9


def test_a_burst_of_gets_is_spread_over_all_nodes_despite_the_leaders_read_here_header(cluster):
    cluster.run.nodes.hear_invitation(A, {"x-dkv-read-here": "1"}, cluster.run.now)
    served = servers(cluster, count=invitations.REQUESTS_MAX + 90, gap_s=0)
    assert (served[B], served[C]) == (30, 30)


def test_gets_avoid_a_high_latency_leader_despite_its_read_here_header(cluster):
    cluster.delay_s[A] = 0.04
    cluster.run.nodes.hear_invitation(A, {"x-dkv-read-here": "1"}, cluster.run.now)
    assert servers(cluster)[A] <= 3
