"""What slow nodes and changes of leader cost a client, and that its second requests are safe."""

import math
import random
from collections import Counter
from functools import partial

import pytest
from msgspec.structs import replace

from dkv.client.kernel import hedging
from dkv.client.kernel.attempts import IDS_KEPT_S, Attempts
from dkv.client.kernel.core import Operation
from dkv.client.kernel.latencies import EXTRA_BURST, EXTRA_SHARE
from dkv.client.kernel.nodes import Nodes
from dkv.client.kernel.retry import Retry
from dkv.client.locking import locks
from dkv.client.requests import calls
from dkv.client.requests.steps import Done, Failed, Failure, Raise, Wait
from dkv.errors import MarkExpired, Outcome
from tests.dkv.client.conftest import Answer
from tests.dkv.client.model import NODES, A, B, C, Cluster, Run, refusal, reply
from tests.zoo.mutant import Mutant, edit

GET = calls.get("k", "linearizable")
SET = calls.put("k", "v", cas=None, ttl_s=None, id="one")
BARE = calls.put("k", "v", cas=None, ttl_s=None, id="")
LOCK_WAIT = locks.ask("l", "me", 10, 1.0, "", "one")
SNAPSHOT = replace(GET, f="", kind=calls.Kind.SNAPSHOT)


def under_load(cluster, *events, seconds=4, rate=600):
    """Run the load and the ``events``, each a time and an action → the latency of each call."""
    run = cluster.run
    for number in range(seconds * rate):
        run.after(number / rate, partial(run.call, GET if number % 2 else SET))
    for at, action in events:
        run.after(at, action)
    run.finish()
    assert all(isinstance(trace.end, Done) for trace in run.traces)
    return [trace.took_s for trace in run.traces]


def delay(cluster, seconds, *nodes):
    return partial(cluster.delay_s.update, dict.fromkeys(nodes, seconds))


@pytest.mark.parametrize("delay_s", [0.002, 0.4], ids=["healthy", "all slow"])
@pytest.mark.slow
def test_reads_are_spread_over_equally_fast_nodes_and_at_most_one_percent_are_sent_twice(delay_s):
    cluster = Cluster(1)
    ramp = [(step / 10, delay(cluster, min(delay_s, 0.002 * 1.3**step), *NODES)) for step in range(25)]
    calls_made = len(under_load(cluster, *ramp))
    assert len(cluster.run.sent) <= 1.01 * calls_made
    served = Counter(trace.end.node for trace in cluster.run.traces if trace.call is GET)
    assert min(served[node] for node in NODES) > calls_made / 2 / 5


@pytest.mark.parametrize("delay_s", [math.inf, 0.2, 0.03])
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.slow
def test_a_slow_follower_is_avoided_and_gets_reads_again_after_it_recovers(seed, delay_s):
    cluster = Cluster(seed)
    took_s = under_load(cluster, (0.5, delay(cluster, delay_s, B)), (2.0, delay(cluster, 0.002, B)), seconds=5)
    assert max(took_s) < 0.05
    assert len(cluster.run.sent) <= 1.01 * len(took_s)
    assert B in {trace.end.node for trace in cluster.run.traces[-30:]}


@pytest.mark.parametrize(("rate", "seeds"), [(2, 200), (600, 2)])
@pytest.mark.parametrize("invites", [False, True])
@pytest.mark.slow
def test_a_frozen_leader_delays_calls_only_slightly_longer_than_electing_a_new_leader_takes(seeds, rate, invites):
    for seed in range(seeds):
        cluster = Cluster(seed)
        cluster.invites = invites
        elections = (1.8, partial(cluster.elect, None)), (1.9, partial(cluster.elect, C))
        took_s = under_load(cluster, (1.0, delay(cluster, math.inf, A)), *elections, rate=rate)
        assert max(took_s) < 0.9 + 0.25, f"seed {seed}"


@pytest.mark.parametrize("code", ["NO_LEADER", "SHUTTING_DOWN", "NOT_READY", "LEADERSHIP_LOST"])
def test_a_leader_handover_delays_calls_only_briefly_regardless_of_retry_after(code):
    cluster = Cluster(1)
    events = (0.5, partial(cluster.refusals.update, {A: code})), (0.53, partial(cluster.elect, B))
    assert max(under_load(cluster, *events, seconds=1)) < 0.03 + 0.05


def test_the_hedging_budget_limits_extra_requests_to_responsive_nodes():
    cluster = Cluster(1)
    rng = random.Random(1)
    stalls = [(step / 100, delay(cluster, rng.choice([0.002] * 4 + [0.06]), rng.choice([B, C]))) for step in range(400)]
    calls_made = len(under_load(cluster, *stalls))
    assert EXTRA_BURST < len(cluster.run.sent) - calls_made <= EXTRA_BURST + EXTRA_SHARE * calls_made + 2


@pytest.mark.parametrize(("given", "known"), [(A, set(NODES)), ("127.0.0.1:80", {"127.0.0.1:80"})])
def test_the_client_discovers_cluster_members_unless_it_is_behind_a_load_balancer(given, known):
    cluster = Cluster(1, (given,))
    cluster.delay_s[given] = 0.002
    for second in range(12):
        cluster.run.after(second, partial(cluster.run.call, GET))
    cluster.run.finish()
    assert set(cluster.run.nodes.known) == known


def test_member_discovery_skips_learners_and_never_forgets_configured_addresses():
    nodes = Nodes([A], random.Random(1))
    nodes.hear_members({A: True, B: True, C: False})
    assert nodes.known == (A, B)
    nodes.hear_members({B: True, C: True})
    nodes.hear_members({C: True})
    assert nodes.known == (A, C)


def test_the_client_ignores_a_leader_reported_with_an_old_term_or_from_behind_a_load_balancer():
    nodes = Nodes(NODES, random.Random(1))
    nodes.hear_leader(B, reply({}, term=5, leader=B).headers)
    nodes.hear_leader(A, reply({}, term=4, leader=A).headers)
    assert nodes.leader == B
    outside = Nodes(["127.0.0.1:80"], random.Random(1))
    outside.hear_leader(B, reply({}, term=5, leader=B).headers)
    assert (outside.leader, outside.known) == (None, ("127.0.0.1:80",))


@pytest.mark.parametrize("addresses", [(A,), (A, B)])
@pytest.mark.parametrize(("frozen", "took_s"), [(1, 2.5), (2, 7.5)])
def test_an_unanswered_call_is_resent_after_the_hedging_delay_long_before_the_timeout(addresses, frozen, took_s):
    writes = []

    def serve(send, trace, deliver):
        if send.request.method == "GET":
            deliver(reply({}))
            return
        writes.append(send)
        if len(writes) > frozen:
            deliver(reply({}))

    run = Run(serve, addresses=addresses)
    run.call(replace(SET, hedge_s=2.5, parse=lambda reply: None), timeout_s=120.0)
    run.finish()
    assert isinstance(run.traces[0].end, Done)
    assert run.traces[0].took_s == pytest.approx(took_s, abs=0.3)


def test_a_call_is_not_resent_after_the_hedging_delay_if_the_client_reaches_the_leader_directly():
    nodes = Nodes(NODES, random.Random(1))
    nodes.hear_leader(A, reply({}, term=1, leader=A).headers)
    call = replace(GET, at_leader=True, hedge_s=2.5)
    operation = Operation(call, nodes, Retry(), random.Random(1), deadline=120.0)
    operation.start(0.0)
    assert isinstance(operation.wake(10.0), Wait)


def test_the_timeout_of_a_lock_request_is_the_wait_time_plus_half_of_the_remaining_time():
    run = Run(lambda *_: None)
    run.call(LOCK_WAIT, timeout_s=5.0)
    assert (run.sent[0].timeout_s, run.sent[0].is_long) == (3.0, True)


@pytest.mark.parametrize(("elected_at", "took_s_max", "asked"), [(0.9, 1.4, [A, C]), (math.inf, 9.1, [A])])
def test_a_waiting_lock_request_checks_the_leader_once_a_second_and_moves_to_a_new_leader(
    elected_at, took_s_max, asked
):
    def serve(send, trace, deliver):
        term, leader = (2, C) if run.now >= elected_at else (1, A)
        body = {"rest": leader, "token": 1, "ttl": 10, "waited": 0}
        is_waiting = send.node == A and send.is_long
        run.after(9.0 if is_waiting else 0.002, partial(deliver, reply(body, term=term, leader=leader)))

    run = Run(serve)
    run.nodes.hear_leader(A, reply({}).headers)
    run.call(locks.ask("l", "me", 10, 10.0, "", "one"), timeout_s=25.0)
    run.finish()
    assert [send.node for send in run.sent if send.is_long] == asked
    assert run.traces[0].took_s < took_s_max
    assert [send.request.path for send in run.sent].count("/leader") <= took_s_max + 1


@pytest.mark.parametrize("first_s", [0.6, 1.2, math.inf], ids=["first", "late", "never"])
def test_a_hedged_write_succeeds_if_a_cluster_upgrade_makes_the_first_attempts_expire(first_s):
    """The first two requests overlap and carry the mark 0. The second one is refused at about 0.9 s."""
    expired = reply(*refusal("MARK_EXPIRED", mark=900, reach_s=600), term=2, leader=B, mark=900)
    stored = reply({"val": "v", "revision": 7}, term=2, leader=B)
    script, marks = [(first_s, expired), (0.6, expired)], []

    def serve(send, trace, deliver):
        if trace is not None:
            marks.append(send.request.headers["X-DKV-Mark"])
            delay_s, outcome = script.pop(0) if script else (1.0, stored)
            run.after(delay_s, partial(deliver, outcome))

    run = Run(serve)
    run.nodes.marks.newest = 0
    run.nodes.hear_leader(A, reply({}).headers)
    run.nodes.latencies.of_calls(0, SET.queue or SET.f).record(0.002, 0.0)
    run.after(0.3, partial(run.nodes.hear_leader, B, reply({}, term=2, leader=B).headers))
    run.call(SET, timeout_s=10.0)
    run.finish()
    assert (marks[:2], set(marks[2:]), type(run.traces[0].end)) == (["0", "0"], {"900"}, Done)


# ---- Safety, where every request may meet any fate while leaders change


class Hostile:
    """Serves one call. A request that may be applied is ``effective``, even long after its reply or its timeout."""

    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        self.run, self.term, self.leader = Run(self.serve, seed, rng.choice([NODES, NODES, (A,)])), 1, A
        self.effective, self.scale = [], 200 if seed % 5 == 0 else 1
        self.refused_marks = []
        self.run.nodes.hear_term(reply({}).headers)
        self.run.nodes.marks.newest = rng.choice([0, 1000])
        self.run.nodes.marks.served(math.inf)
        for _ in range(rng.randrange(6)):
            self.run.after(self.scale * rng.uniform(0, 3), self.elect)
        self.call = rng.choice([SET, SET, SET, BARE, LOCK_WAIT, SNAPSHOT, GET])
        self.run.call(self.call, 5.0 * self.scale, Retry(rng.choice([2, 3, 20])))

    def elect(self):
        self.term, self.leader = self.term + 1, self.rng.choice(NODES)
        self.run.nodes.marks.newest = 1000 + self.term  # Another call has heard it.

    def serve(self, send, trace, deliver):
        rng, mark = self.rng, 1000 + self.term
        told = partial(reply, term=self.term, leader=self.leader, mark=mark)
        if trace is None:
            self.run.after(0.001, partial(deliver, told({"id": self.leader, "rest": self.leader})))
            return
        self.check(send, trace)
        expired = told(*refusal("MARK_EXPIRED", mark=mark, reach_s=10_000))
        fates = [
            (told({"val": "v", "revision": 7, "token": 1, "ttl": 1, "waited": 0}), True),
            (Failed(Failure.LOST, "reset"), True),
            (told(*refusal("LEADERSHIP_LOST")), True),
            (Failed(Failure.NOT_SENT, "refused"), False),
            (told(*refusal("NOT_LEADER", rng.choice(NODES))), False),
            (expired, False),
            *((told(*refusal(code)), False) for code in ("NO_LEADER", "BUSY", "NO_SPACE", "FORBIDDEN")),
        ]
        outcome, is_effective = rng.choice(fates)
        delay_s = rng.choice([0.001, 0.001, 0.3, 2.0, math.inf]) * self.scale
        if is_effective or delay_s >= send.timeout_s:
            self.effective.append((send, self.run.now))
        if outcome is expired and delay_s < send.timeout_s:
            self.run.after(delay_s, partial(self.refused_marks.append, send.request.headers.get("X-DKV-Mark")))
        self.run.after(delay_s, partial(deliver, outcome))

    def check(self, send, trace):
        assert len(trace.open) < hedging.OPEN_MAX
        assert not (trace.open and self.call in (BARE, SNAPSHOT)), "two requests at once"
        assert not (self.effective and self.call is BARE), "sent again without an id"
        for earlier, sent_at in self.effective if self.call.mutation else []:
            mark = earlier.request.headers["X-DKV-Mark"]
            is_upgraded = mark == "0" and "0" in self.refused_marks
            assert is_upgraded or mark == send.request.headers["X-DKV-Mark"], "another mark"
            assert earlier.request.body == send.request.body
            assert self.run.now - sent_at < IDS_KEPT_S, "the id may be forgotten"

    def judge(self):
        self.run.finish()
        (trace,) = self.run.traces
        if isinstance(trace.end, Raise) and isinstance(trace.end.error.__cause__, MarkExpired):
            assert set(self.refused_marks) != {"0"}, "an upgrade has ended the call"
        assert trace.took_s <= 5.0 * self.scale + 1e-6
        assert not any(self.run.nodes.latencies.of_node(node).open for node in NODES)
        if isinstance(trace.end, Raise) and trace.end.error.outcome is Outcome.NOT_APPLIED:
            assert not (self.call.mutation and self.effective), "not_applied, but it may be"


def hostile_runs():
    for seed in range(1500):
        Hostile(seed).judge()


def test_hedged_requests_keep_the_safety_invariants_under_random_faults():
    hostile_runs()


MUTANTS = {
    "a write without an id overlaps": (
        "two requests at once",
        edit(hedging, "may_overlap", ("call.resendable and ", "")),
        edit(Operation, "_begin_attempt", ("call.resendable and ", "")),
    ),
    "a snapshot is opened twice": (
        "two requests",
        edit(hedging, "may_overlap", (" and call.kind is not _SNAPSHOT", "")),
    ),
    "an open request counts as refused": (
        "not_applied, but",
        edit(Attempts, "error", ("self.is_in_doubt()", "self.may_be_applied")),
    ),
    "an expired mark is replaced beside an open request": (
        "another mark",
        edit(Operation, "_on_error_reply", ("is_in_doubt()", "may_be_applied")),
    ),
    "a request with the old mark counts as refused": (
        "not_applied, but",
        edit(Operation, "_renew_mark", ("self._doubt(attempt)", "pass")),
    ),
    "a second request takes the newest mark": (
        "another mark|an upgrade has ended",
        edit(Operation, "_before_overlap", ("self._mark.was_sent(oldest.sent_at)", "pass")),
    ),
    "a second request outlasts the id": (
        "may be forgotten",
        edit(Operation, "_before_overlap", ("self._attempts.end_while_remembered(oldest)", "pass")),
    ),
}


@pytest.mark.plain
@pytest.mark.parametrize("name", MUTANTS)
@pytest.mark.slow
def test_each_bug_injected_into_hedging_is_detected(name):
    finding, *patches = MUTANTS[name]
    with Mutant(name, name, tuple(patches)).applied(), pytest.raises(AssertionError, match=finding):
        hostile_runs()


# ---- Both clients, over sockets. Their timeout is longer than a test may take.

FOREVER_S = 100_000.0


def test_a_read_in_session_mode_keeps_the_minimum_log_index_when_it_fails_over_to_another_node(
    node, other_node, connect
):
    node.script = other_node.script = [Answer(body={"val": "v", "revision": 7}, headers={"X-DKV-Index": "9"})]
    client = connect(node.address, other_node.address, timeout=FOREVER_S, session=True)
    client("get", "k")
    node.script = [Answer(silent=True)]
    assert [client("get", "k") for _ in range(6)] == ["v"] * 6
    assert {seen.headers["x-dkv-min-index"] for seen in other_node.seen[-6:]} == {"9"}


def test_a_stalled_write_is_resent_to_the_new_leader_with_the_same_idempotency_id(node, other_node, connect):
    def as_member(term, **body):
        return Answer(body=body, headers={"X-DKV-Term": str(term), "X-DKV-Leader": "n"})

    node.script = [as_member(1, val="v", revision=7), Answer(silent=True)]
    other_node.script = [as_member(2, val="v", revision=8, id="n2", rest=other_node.address)]
    client = connect(node.address, other_node.address, timeout=FOREVER_S)
    client.client._session.nodes.leader = node.address
    assert [client("set", "k", "v") for _ in range(2)][-1] == 8
    node.wait_for_requests(2)
    assert other_node.seen[0].path == "/leader"
    assert node.seen[1].body in [seen.body for seen in other_node.seen]


@pytest.mark.parametrize("call", [GET, SET], ids=["get", "set"])
def test_with_one_address_a_call_is_resent_on_a_new_connection_at_half_the_timeout(call):
    run = Run(lambda send, *_: times.append(run.now), addresses=(A,))
    times = []
    run.call(call, timeout_s=4.0, retry=Retry(2))
    run.finish()
    first, second = run.sent
    assert 2.0 <= times[1] < 2.2
    assert (first.connection_age_s_max, second.connection_age_s_max < times[1]) == (math.inf, True)


def test_with_one_address_a_retry_opens_a_new_connection(node, connect):
    client = connect(node.address, timeout=FOREVER_S)
    client("get", "k")
    node.script = [Answer(503, refusal("NO_LEADER")[0]), *node.script]
    assert (client("get", "k"), node.connections) == ("v", 2)
