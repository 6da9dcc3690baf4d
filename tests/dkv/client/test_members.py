"""A client keeps up with the members of its cluster while it can reach any of them."""

from functools import partial
from random import Random

import pytest

from dkv.client import AsyncClient
from dkv.client.kernel.nodes import Nodes
from dkv.client.kernel.probes import MEMBERS_INTERVAL_S, Probes
from dkv.client.locking import locks
from dkv.client.requests import calls
from dkv.client.requests.steps import Done, Failed, Failure
from tests.dkv.client.model import NODES, A, B, C, Run, refusal, reply

SET = calls.put("k", "v", cas=None, ttl_s=None, id="one")
REFUSED = Failed(Failure.NOT_SENT, "refused", is_refused=True)


def listing(*members):
    return {"members": [{"rest": member, "voter": True} for member in members]}


class Changing:
    """A cluster whose oldest member leads. Any other address answers with ``gone``, or is silent if that is None."""

    def __init__(self, seed, gone):
        self.run, self.members, self.term, self.gone = Run(self.serve, seed), [*NODES], 1, gone
        self.run.nodes.cluster = "own"

    def replace_oldest(self):
        self.term += 1
        self.members = [*self.members[1:], f"127.0.0.1:{5000 + self.term}"]

    def serve(self, send, trace, deliver):
        leader = self.members[0]
        if send.request.path == "/nodes":
            answer = listing(*self.members), 200
        elif trace is None or send.node == leader:
            answer = {"rest": leader, "val": "v", "revision": 7}, 200
        else:
            answer = refusal("NOT_LEADER", leader)
        outcome = of_cluster("own", *answer, term=self.term, leader=leader) if send.node in self.members else self.gone
        if outcome is not None:
            self.run.after(0.002, partial(deliver, outcome))

    def probed(self):
        return [send.node for send in self.run.sent if send.request.path == "/nodes"]


def of_cluster(name, *answer, **more):
    made = reply(*answer, **more)
    made.headers["x-dkv-cluster"] = name
    return made


@pytest.mark.parametrize(("gone", "every_s"), [(REFUSED, 1), (REFUSED, 6), (None, 6)])
@pytest.mark.parametrize("seed", range(3))
def test_writes_keep_succeeding_while_all_members_are_replaced_one_by_one(seed, gone, every_s):
    cluster = Changing(seed, gone)
    for number in range(1, 13):
        cluster.run.after(number * every_s + 0.1, cluster.replace_oldest)
    for number in range(28 * every_s):
        cluster.run.after(number / 2, partial(cluster.run.call, SET))
    cluster.run.finish()
    assert all(isinstance(trace.end, Done) for trace in cluster.run.traces)
    assert set(cluster.run.nodes.known) >= set(cluster.members[:2])


GONE = {
    "refuses": REFUSED,
    "is silent": None,
    "is a stranger": of_cluster("other", listing(A, "127.0.0.1:9"), term=99),
    "was removed": of_cluster("own", listing(A, B), leader=None),
}


@pytest.mark.parametrize("gone", GONE)
@pytest.mark.parametrize("order", range(3))
def test_member_discovery_probes_each_known_address_once_until_a_member_answers(gone, order):
    cluster = Changing(1, GONE[gone])
    run = cluster.run
    run.call(SET)
    run.finish()
    for _ in range(3):
        cluster.replace_oldest()
    run.nodes.admit(cluster.members[0])
    run.nodes.leader, run.probes._rotation = cluster.members[0], order
    run.after(MEMBERS_INTERVAL_S, partial(run.call, SET))
    run.finish()
    assert set(run.nodes.known) == {A, B, C, *cluster.members}
    assert len(cluster.probed()) == len(set(cluster.probed()))


@pytest.mark.slow
def test_the_client_sends_few_member_discovery_requests_during_an_outage():
    cluster = Changing(1, REFUSED)
    cluster.run.call(SET)
    cluster.run.finish()
    cluster.members = ["127.0.0.1:9"]
    for _ in range(100):
        cluster.run.call(SET)
    cluster.run.finish()
    assert 0 < len(cluster.probed()) <= len(NODES) ** 2


@pytest.mark.parametrize(("cluster", "known"), [("own", (A, B, C)), ("other", (A,))])
def test_an_async_client_learns_the_members_discovered_by_its_renewal_thread(cluster, known):
    client = AsyncClient(A)
    client._session.nodes.cluster = "own"
    with client._blocking_client() as renewing:
        renewing._session.probes.hear_members(of_cluster(cluster, listing(A, B, C)))
    assert client._session.nodes.known == known


@pytest.mark.parametrize(
    ("addresses", "calls_made", "probes"),
    [
        ((A,), [SET], 0),
        ((A,), [SET, SET], 1),
        ((A,), [SET] * 10, 1),
        ((A,), [locks.ask("l", "me", 10, 0, "", "one")], 1),
        ((A, B), [SET] * 10, 0),
    ],
)
def test_a_client_with_only_one_address_fetches_the_member_list_after_the_first_calls(addresses, calls_made, probes):
    def serve(send, trace, deliver):
        body = {**listing(*NODES), "val": "v", "revision": 7, "token": 7, "ttl": 10, "waited": 0}
        run.after(0.002, partial(deliver, reply(body)))

    run = Run(serve, addresses=addresses)
    for number, call in enumerate(calls_made):
        run.after(number / 10, partial(run.call, call))
    run.finish()
    assert [send.request.path for send in run.sent].count("/nodes") == probes
    assert run.nodes.known == (NODES if probes else addresses)


@pytest.mark.parametrize(
    ("resolved", "learnt"),
    [
        (["[::1]:1", A], (B, C)),
        ([A, B], (A, B, C)),
        (["127.0.0.1:80"], ()),
        ([], ()),
    ],
    ids=["a member", "several members", "a load balancer or a published port", "not resolved"],
)
def test_a_client_discovers_the_members_only_if_the_given_host_name_resolves_to_a_member(resolved, learnt):
    nodes = Nodes(["name:1"], Random(1))
    Probes(nodes, ip_addresses=lambda node: resolved).hear_members(reply(listing(*NODES)))
    assert nodes.known == ("name:1", *learnt)
    assert nodes.is_direct == bool(learnt)


def test_the_renewal_thread_uses_members_that_the_async_client_discovered_later():
    client = AsyncClient(A)
    with client._blocking_client() as renewing:
        client._hear_members(reply(listing(A, B, C)))
        renewing._session.operation(SET, None, 1.0)
        assert renewing._session.nodes.known == (A, B, C)


def test_a_client_with_one_address_reads_at_other_members_only_after_a_failure_or_ten_seconds():
    nodes = Nodes([B], Random(1))
    probes = Probes(nodes)
    nodes.hear_term(reply({}).headers)
    probes.want_members(0)
    probes.hear_members(reply(listing(*NODES)))

    def read_at(now):
        return {nodes.choose(now, at_leader=False) for _ in range(6)}

    assert read_at(1) == {B}
    nodes.exclude(B, 2, 1)
    assert read_at(2) == {A, C}
    assert read_at(4) == {B}
    assert read_at(MEMBERS_INTERVAL_S) == {A, B, C}


@pytest.mark.parametrize("is_direct", [False, True])
def test_the_renewal_threads_of_an_async_client_know_whether_it_reaches_the_nodes_directly(is_direct):
    client = AsyncClient([A, B])
    with client._blocking_client() as renewing:
        if is_direct:
            client._session.nodes.hear_leader(B, reply({}, leader=B).headers)
        step = renewing._session.operation(locks.ask("l", "me", 10, 0, "", ""), None, 5.0).start(0.0)
    assert renewing._session.nodes.is_direct == is_direct
    assert step.node == B or not is_direct


def test_the_renewal_threads_of_an_async_client_ask_for_the_members_only_if_the_client_itself_does_not():
    client = AsyncClient([A, B])
    owner = client._session
    owner.nodes.hear_leader(B, reply({}, leader=B).headers)
    with client._blocking_client() as renewing:
        helper = renewing._session
        helper.nodes.hear_term(reply({}).headers)

        def probes_at(now):
            helper.operation(locks.ask("l", "me", 10, 0, "", ""), None, now + 5).start(now)
            return len(helper.probes.take())

        for now in (0.0, 20.0, 40.0):
            owner.probes.want_members(now)
            owner.probes.hear_members(reply(listing(A, B, f"127.0.0.1:{5000 + int(now)}")))
            assert probes_at(now + 1) == 0
        assert "127.0.0.1:5040" in helper.nodes.known
        assert probes_at(60.0) == 1
