"""A client that reaches only the followers has them forward its calls, and returns to the leader when it can."""

import math
from functools import partial

import pytest
from msgspec.structs import replace

from dkv.client.kernel.probes import Probes
from dkv.client.locking import locks
from dkv.client.requests import calls
from dkv.client.requests.routes import PATH
from dkv.client.requests.steps import Done, Failed, Failure
from dkv.errors import Locked, Outcome
from dkv.slots import SLOTS
from tests.dkv.client.model import NODES, A, B, Run, refusal, reply

SET = calls.put("k", "v", cas=None, ttl_s=None, id="one")
RENEWAL = locks.renew("l", "me", 6.0, 7)
FIREWALLS = {
    "rejects": (0.001, Failed(Failure.NOT_SENT, "Connection refused", is_refused=True)),
    "drops new connections": (1.0, Failed(Failure.NOT_SENT, "timed out")),
    "drops all packets": (60.0, Failed(Failure.LOST, "reset")),
}


class Cluster:
    """Three healthy nodes. A ``firewall`` stands between the client and the node A."""

    def __init__(self, *, is_sharded=False, forwards=False, addresses=NODES):
        self.run = Run(self._serve, addresses=addresses)
        self._is_sharded = is_sharded
        self._forwards = forwards
        self.firewall = None
        self.commit_s = 0.002
        self.leader = A
        self.term = 1

    def _serve(self, send, trace, deliver):
        is_blocked = send.node == A and self.firewall is not None
        usual_s = 0.002 if send.is_probe else self.commit_s
        delay_s, outcome = FIREWALLS[self.firewall] if is_blocked else (usual_s, self._reply(send))
        self.run.after(delay_s, partial(deliver, outcome))

    def _reply(self, send):
        path = send.request.path
        hint = {"id": self.leader, "rest": self.leader}
        documents = {
            "/leader": hint,
            "/nodes": {"members": [{"rest": node, "voter": True} for node in NODES]},
            PATH: {
                "version": self.term,
                "slots": [1] * SLOTS,
                "groups": [{"id": 1, "leader": hint, "replicas": NODES}],
            },
        }
        if path in documents:
            answer = documents[path], 200
        elif send.node == self.leader or self._forwards or path.endswith(("?forward=1", "&forward=1")):
            answer = {"val": "v", "revision": 7, "token": 7, "ttl": 6.0, "waited": 0}, 200
        else:
            answer = refusal("NOT_LEADER", self.leader)
        told = reply(*answer, term=self.term, leader=self.leader)
        if self._is_sharded:
            told.headers["x-dkv-shards"] = str(self.term)
        return told

    def repeat(self, call, duration_s):
        """Make ten calls per second, all of which must succeed, and return their traces."""
        first = len(self.run.traces)
        for number in range(10 * duration_s):
            self.run.after(number / 10, partial(self.run.call, call))
        self.run.finish()
        traces = self.run.traces[first:]
        assert [trace.end for trace in traces if not isinstance(trace.end, Done)] == []
        return traces


@pytest.mark.parametrize("call", [SET, RENEWAL], ids=["set", "renewal"])
@pytest.mark.parametrize("firewall", FIREWALLS)
@pytest.mark.parametrize("is_sharded", [False, True])
@pytest.mark.parametrize("forwards", [False, True])
def test_calls_go_through_a_follower_only_while_the_leader_is_unreachable(call, firewall, is_sharded, forwards):
    cluster = Cluster(is_sharded=is_sharded, forwards=forwards)
    cluster.run.nodes.hear_leader(A, reply({}).headers)
    cluster.repeat(call, 1)
    cluster.firewall = firewall
    assert max(trace.took_s for trace in cluster.repeat(call, 45)[40:]) < 0.01
    cluster.firewall = None
    assert {trace.end.node for trace in cluster.repeat(call, 3)[10:]} == {A}


@pytest.mark.parametrize("is_sharded", [False, True])
def test_a_new_leader_is_asked_directly_and_the_old_one_is_not_probed(is_sharded):
    cluster = Cluster(is_sharded=is_sharded)
    cluster.firewall = "rejects"
    cluster.repeat(SET, 1)
    cluster.leader, cluster.term = B, 2
    cluster.repeat(SET, 1)
    cluster.run.sent.clear()
    cluster.repeat(SET, 2)
    assert {(send.node, send.request.path) for send in cluster.run.sent} - {(B, "/nodes")} == {(B, "/")}


def test_a_write_retried_through_a_follower_keeps_the_same_idempotency_id():
    cluster = Cluster(addresses=(B,))
    cluster.firewall = "drops all packets"
    cluster.run.call(SET)
    cluster.run.finish()
    writes = [send.request for send in cluster.run.sent if send.request.method == "POST"]
    assert writes[-1].path == "/?forward=1"
    assert len({(request.body, request.headers["X-DKV-Mark"]) for request in writes}) == 1


def test_a_write_without_an_idempotency_id_is_not_resent_via_a_follower_after_an_unknown_outcome():
    cluster = Cluster(addresses=(B,))
    cluster.firewall = "drops all packets"
    cluster.run.call(calls.put("k", "v", cas=None, ttl_s=None, id=""))
    cluster.run.finish()
    assert cluster.run.traces[0].end.error.outcome is Outcome.UNKNOWN
    assert [send.node for send in cluster.run.sent if send.request.method == "POST"] == [B, A]


def test_a_call_that_is_no_longer_wanted_is_not_retried():
    cluster = warm_cluster()
    cluster.firewall = "drops all packets"
    cluster.run.call(replace(RENEWAL, is_wanted=lambda: not cluster.run.sent))
    cluster.run.finish()
    assert [send.node for send in cluster.run.sent if not send.is_probe] == [A]
    assert cluster.run.traces[-1].end.error.outcome is Outcome.UNKNOWN


LOCK = locks.ask("l", "me", 10.0, locks.POLL_S, "label", "one")


def warm_cluster(is_sharded=False):
    cluster = Cluster(is_sharded=is_sharded)
    cluster.run.nodes.hear_leader(A, reply({}).headers)
    cluster.repeat(SET, 1)
    cluster.run.sent.clear()
    return cluster


@pytest.mark.parametrize("call", [SET, RENEWAL, LOCK], ids=["set", "renewal", "lock"])
@pytest.mark.parametrize("timeout_s", [5, 25, 100])
@pytest.mark.parametrize("is_sharded", [False, True])
def test_a_small_call_gets_through_a_follower_within_3_s_whatever_its_timeout(call, timeout_s, is_sharded):
    cluster = warm_cluster(is_sharded)
    cluster.firewall = "drops all packets"
    cluster.run.call(call, timeout_s)
    cluster.run.finish()
    trace = cluster.run.traces[-1]
    assert isinstance(trace.end, Done)
    assert trace.took_s < 3


@pytest.mark.parametrize("call", [SET, LOCK], ids=["set", "lock"])
def test_a_slow_leader_gets_its_call_once_and_the_check_of_its_link_replaces_another_probe(call, monkeypatch):
    def requests():
        cluster = warm_cluster()
        cluster.commit_s = 8.0
        cluster.run.call(call, 30)
        cluster.run.finish()
        return [(send.node, send.is_probe) for send in cluster.run.sent]

    checking = requests()
    monkeypatch.setattr("dkv.client.kernel.choice.SILENT_LEADER_S", math.inf)
    assert len(checking) <= len(requests())
    assert [sent for sent in checking if sent[0] == A or not sent[1]] == [(A, False), (A, True)]


@pytest.mark.parametrize(
    ("follower_s", "is_heard", "check_s", "is_unreachable"),
    [(0.01, False, 1.0, True), (0.01, True, 1.0, False), (0.4, False, 1.0, False), (0.01, False, 1.1, False)],
    ids=["cut link", "leader answers other calls", "slow link", "blocked client"],
)
def test_only_a_cut_link_makes_the_leader_unreachable(follower_s, is_heard, check_s, is_unreachable):
    nodes = warm_cluster().run.nodes
    probes = Probes(nodes)
    probes.want_leader(0.0, None, A)
    probes.take()[0].report(reply({"rest": A}), follower_s)
    probes.want_link_check(A, 0.0, 2.0)
    if is_heard:
        nodes.note_reachable(A)
    for check in probes.take():
        check.report(Failed(Failure.SILENT, "timed out"), 2.0 + check_s)
    assert nodes.is_unreachable(A) == is_unreachable


def test_a_waiter_that_the_leader_has_queued_does_not_check_its_link():
    steps = locks.Tenure(locks.Terms.of("l", 10, None, "me")).taking()
    first, _ = next(steps)
    again, _ = steps.throw(Locked("Another client holds it."))
    cluster = warm_cluster()
    cluster.commit_s = 8.0
    cluster.run.call(again, 30)
    cluster.run.finish()
    assert first.starts_lease
    assert [send.is_probe for send in cluster.run.sent if send.node == A] == [False]
