"""Clients that meet the same event do not all do the same thing next, nor at the same time."""

import math
from collections import Counter
from functools import partial
from random import Random

import pytest

from dkv.client.kernel.nodes import Nodes
from dkv.client.kernel.probes import MEMBERS_INTERVAL_S, Probes
from dkv.client.requests import calls
from dkv.client.requests.steps import Done
from tests.dkv.client.model import NODES, A, B, C, Cluster, Run, refusal, reply

GET = calls.get("k", "linearizable")
CLIENTS = range(300)


def busiest_share(times, within_s=0.1):
    return max(Counter(int(each / within_s) for each in times).values()) / len(times)


def after_busy(seed, timeout_s):
    """Return how long a call takes whose first request is refused with a ``Retry-After`` of a second."""

    def serve(send, trace, deliver):
        answer = refusal("BUSY", retry_after_s=1.0) if len(run.sent) == 1 else ({"val": "v", "revision": 7}, 200)
        run.after(0.001, partial(deliver, reply(*answer)))

    run = Run(serve, seed, (A,))
    run.call(GET, timeout_s)
    run.finish()
    assert isinstance(run.traces[0].end, Done)
    return run.traces[0].took_s


def test_clients_that_a_busy_node_has_refused_return_at_different_times_and_never_early():
    times = [after_busy(seed, 5.0) for seed in CLIENTS]
    assert 1.0 <= min(times) < max(times) < 1.51
    assert busiest_share(times) < 0.3


def test_the_jitter_fails_no_call_that_has_just_enough_time_for_its_retry():
    assert max(after_busy(seed, 1.35) for seed in CLIENTS) < 1.35


def test_clients_that_have_lost_a_node_together_refresh_their_members_at_different_times():
    times = []
    for seed in CLIENTS:
        nodes = Nodes(NODES, Random(seed))
        nodes.hear_term(reply({}).headers)
        probes = Probes(nodes)
        probes.miss(A, 0.0)
        times.append(probes.members_at)
    assert max(times) <= MEMBERS_INTERVAL_S
    assert busiest_share(times) < 0.1


def test_each_client_asks_one_node_for_the_members_and_clients_differ_in_which():
    sources = Counter()
    for seed in range(60):
        run = Cluster(seed).run
        for number in range(6):
            run.after(number * MEMBERS_INTERVAL_S, partial(run.call, GET))
        run.finish()
        (source,) = {send.node for send in run.sent if send.request.path == "/nodes"}
        sources[source] += 1
    assert min(sources[node] for node in NODES) >= 10


@pytest.mark.parametrize("are_forked", [False, True])
def test_the_clients_of_a_node_that_stops_spread_over_the_others(are_forked):
    moves = Counter()
    for seed in CLIENTS:
        nodes = Nodes(NODES, Random(0 if are_forked else seed))
        if are_forked:
            nodes.reset_after_fork(Random(seed))
        first = nodes.choose(0.0, at_leader=False)
        nodes.exclude(first, 0.0)
        moves[first, nodes.choose(0.0, at_leader=False)] += 1
    assert min(moves[A, B], moves[A, C], moves[B, A], moves[B, C], moves[C, A], moves[C, B]) > len(CLIENTS) / 12


@pytest.mark.parametrize(("is_direct", "age_s_max"), [(True, math.inf), (False, 1.0)])
def test_behind_a_load_balancer_a_probe_leaves_the_connection_of_a_node_without_a_leader(is_direct, age_s_max):
    nodes = Nodes([A], Random(1))
    nodes.hear_term(reply({}).headers)
    nodes.is_direct = is_direct
    probes = Probes(nodes)
    probes.want_leader(0.0, None, None)
    (first,) = probes.take()
    first.report(reply(*refusal("NO_LEADER"), leader=None), 1.0)
    probes.want_leader(2.0, None, None)
    assert (first.send.connection_age_s_max, probes.take()[0].send.connection_age_s_max) == (math.inf, age_s_max)
