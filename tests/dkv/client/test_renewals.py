"""One client's renewals share a few threads, and none waits for another's trouble."""

import asyncio
import json
import math
import threading
import time
from functools import partial

import pytest

from dkv.client import AsyncClient, Client
from dkv.client.locking import locks
from dkv.client.locking.renewals import (
    BATCH_COMMANDS_MAX,
    KEY_CREW,
    LOCK_CREW,
    LOSS_CREW,
    Renewals,
    Runner,
    renew_together,
)
from dkv.client.requests import calls
from dkv.client.requests.protocol import Answer
from dkv.client.requests.steps import Done
from dkv.errors import Forbidden, Unreachable
from tests.dkv.client import conftest
from tests.dkv.client.model import NODES, Run, reply
from tests.system.processes import PATIENCE_S
from tests.waiting import eventually


class Lease:
    ttl_s, together = math.inf, staticmethod(calls.together)

    def __init__(self, name, *, is_lock=False, end=math.inf, on_lost=None):
        self.name, self.key, self.renewals = name, None if is_lock else name, 0
        self.ends_at, self.report_loss = lambda: end, on_lost

    def renewing(self):
        yield calls.renew(self.name, 1.0, cas=None, id=""), 1.0
        self.renewals += 1

    def report(self, now, error):
        pass

    def next_at(self, now, error):
        return now + 0.01


class Cluster:
    """A key's first letter is its group. Group "s" stalls until ``resume`` is set, and group "f" is forbidden."""

    def __init__(self):
        self.sizes, self.leases, self.stalled = [], [], []
        self.resume, self.closed = threading.Event(), threading.Event()
        self.renewals = Renewals(lambda: Runner(self.run, self.closed.set, lambda key: ord(key[0])), time.monotonic)

    def run(self, call, timeout_s):
        body = json.loads(call.request.body)
        groups = [each["key"][0] for each in (body if isinstance(body, list) else [body])]
        self.sizes.append(len(groups))
        if "f" in groups:
            raise Forbidden("No.")
        if "s" in groups:
            self.stall()
        return [Answer(None, 1)] * len(groups) if isinstance(body, list) else Answer(None, 1)

    def stall(self):
        self.stalled.append(threading.current_thread())
        self.resume.wait(2 * PATIENCE_S)

    def keep(self, lease):
        self.leases.append(lease)
        self.renewals.add(lease)
        return lease


def unconfirmed(renewals):
    return [record for record in renewals._records.values() if record.state.is_unconfirmed]


@pytest.fixture
def cluster():
    yield (cluster := Cluster())
    cluster.resume.set()
    for lease in cluster.leases:
        cluster.renewals.discard(lease)
    assert cluster.closed.wait(PATIENCE_S), "a thread stays although nothing is left to renew"


@pytest.mark.slow
def test_stalled_renewals_use_few_threads_and_do_not_delay_other_kinds_of_renewal(cluster):
    for number in range(LOCK_CREW.most + 20):
        cluster.keep(Lease(f"s{number}", is_lock=True))
        eventually(lambda: len(cluster.stalled), min(number + 1, LOCK_CREW.most))
    for number in range(LOSS_CREW.most + 20):
        cluster.keep(Lease(f"a{number}", end=0, on_lost=cluster.stall))
    cluster.keep(Lease("s"))
    eventually(lambda: len(cluster.stalled), 1 + LOCK_CREW.most + LOSS_CREW.most)
    healthy = cluster.keep(Lease("a"))
    eventually(lambda: healthy.renewals > 5, True)
    assert len(cluster.stalled) == 1 + LOCK_CREW.most + LOSS_CREW.most


def test_a_lock_is_renewed_while_many_other_lock_renewals_hang(cluster):
    with cluster.renewals._lock:
        for number in range(100):
            cluster.keep(Lease(f"s{number}", is_lock=True))
    eventually(lambda: sum(cluster.sizes), 100)
    healthy = cluster.keep(Lease("a", is_lock=True))
    eventually(lambda: healthy.renewals > 5, True)


def test_a_key_renewal_starts_even_while_an_earlier_key_renewal_hangs(cluster):
    cluster.keep(Lease("s"))
    eventually(lambda: len(cluster.stalled), 1)
    cluster.keep(Lease("s2"))
    eventually(lambda: len(cluster.stalled), 2)


def behind_a_balancer(delay_s, addresses, renewals):
    """Renew locks in virtual time, with the two thirds of 10 s that they have. ``delay_s(rng)`` is a request's."""
    most_open = 0

    def serve(send, trace, deliver):
        nonlocal most_open
        most_open = max(most_open, len(trace.operation.unanswered) if trace else 0)
        run.after(delay_s(run.rng), partial(deliver, reply({"token": 7, "ttl": 10, "waited": 0})))

    run = Run(serve, addresses=addresses)
    for number in range(renewals):
        run.after(number / 300, partial(run.call, locks.renew("l", "me", 10, 7), 20 / 3))
    run.finish()
    assert all(isinstance(trace.end, Done) for trace in run.traces)
    return run, most_open


@pytest.mark.parametrize("addresses", [NODES[:1], NODES[:2]])
def test_a_renewal_succeeds_quickly_despite_a_frozen_node_behind_a_load_balancer(addresses):
    run, most_open = behind_a_balancer(lambda rng: rng.choice([0.005, 0.005, math.inf]), addresses, 1000)
    assert sum(trace.took_s for trace in run.traces) / 1000 < 0.15
    assert most_open <= 3


@pytest.mark.parametrize(("delay_s", "requests_max"), [(0.005, 1), (0.15, 1.5), (3.0, 16)])
def test_a_renewal_sends_few_duplicate_requests_whether_the_cluster_is_fast_or_slow(delay_s, requests_max):
    run, _ = behind_a_balancer(lambda rng: delay_s, NODES[:1], 50)
    assert sum(send.request.method == "PUT" for send in run.sent) <= 50 * requests_max


def test_a_lock_loss_is_reported_even_while_its_renewal_hangs(cluster):
    lost = threading.Event()
    cluster.keep(Lease("s", is_lock=True, end=time.monotonic() + 0.1, on_lost=lost.set))
    assert lost.wait(PATIENCE_S)


def test_a_forbidden_key_does_not_make_other_renewals_in_the_same_batch_fail():
    cluster, leases = Cluster(), [Lease("f"), *(Lease(f"a{number}") for number in range(3000))]
    ends = renew_together(leases, cluster.run, lambda _: True)
    errors = {lease.name: type(error) for lease, error in ends if error}
    assert errors == {"f": Forbidden}
    assert {lease.renewals for lease in leases[1:]} == {1}
    assert len(cluster.sizes) < 30
    assert max(cluster.sizes) <= BATCH_COMMANDS_MAX


def test_overdue_renewals_are_sent_in_batches_by_a_fallback_while_normal_renewals_hang(cluster):
    other_way, leases = Cluster(), [Lease(f"s{number}") for number in range(100)]
    other_way.resume.set()
    for lease in leases:
        lease.ttl_s, lease.late_run = 1.0, other_way.run
        cluster.keep(lease)
    eventually(lambda: min(lease.renewals for lease in leases) >= 2, True)
    assert len(cluster.stalled) <= KEY_CREW.most
    assert max(other_way.sizes) > 1
    cluster.resume.set()
    eventually(lambda: len(unconfirmed(cluster.renewals)), 0)


KEPT = conftest.Answer(body={"token": 7, "ttl": 600.0, "waited": 0.0, "val": "v", "revision": 7})
BLOCKS = {
    "lock": lambda client: client.lock("a", ttl=600, timeout=0),
    "ephemeral key": lambda client: client.ephemeral("a", "v", ttl=600),
}


@pytest.fixture
def pass_time(monkeypatch):
    """Sets the clock of renewals, which stands still otherwise."""
    monkeypatch.setattr("dkv.client.locking.renewals.CLOCK_POLL_S", 0.01)
    times = [0.0]
    monkeypatch.setattr("dkv.client.locking.locks.now", lambda: times[-1])
    return times.append


def test_lock_renewals_share_one_request_and_a_lost_lock_does_not_affect_the_others(node, pass_time):
    node.script = [KEPT] * 3 + [conftest.Answer(body={"renewed": [KEPT.body, None, KEPT.body]}), KEPT]
    with Client(node.address) as client:
        first, lost, last = (client.lock(name, ttl=600, timeout=0).acquire() for name in "abc")
        pass_time(200.0)
        eventually(lambda: (first.held_until, lost.is_held, last.held_until), (800, False, 800))
        assert [each["name"] for each in node.seen[3].command["renew"]] == ["a", "b", "c"]
        first.release()
        last.release()


class Name(str):
    pass


def test_a_lock_that_is_almost_due_for_renewal_joins_the_current_batch(node, pass_time):
    node.script, held = [KEPT] * 3 + [conftest.Answer(body={"renewed": [KEPT.body] * 2}), KEPT], []
    with Client(node.address) as client:
        for taken_at in (0.0, 90.0, 110.0):
            pass_time(taken_at)
            held.append(client.lock(Name(taken_at), ttl=600, timeout=0).acquire())
        pass_time(200.0)
        eventually(lambda: [each.held_until for each in held], [800, 800, 710])
        for each in held:
            each.release()


def test_a_forbidden_reply_does_not_disable_batched_lock_renewals():
    call = locks.renew_several([locks.renew(name, "me", 10, 7) for name in "ab"])
    assert call.parse_refused(reply({"error": "No.", "code": "FORBIDDEN", "outcome": "not_applied"}, 403)) is None


@pytest.mark.parametrize("status", [301, 403, 404, 405])
def test_locks_are_renewed_one_by_one_where_a_batch_is_refused(node, pass_time, status):
    node.script = [KEPT, KEPT, conftest.Answer(status=status, body={}), KEPT]
    with Client(node.address) as client, BLOCKS["lock"](client) as one, BLOCKS["lock"](client) as other:
        pass_time(200.0)
        eventually(lambda: {record.due_at for record in client._renewals._records.values()}, {200 + locks.RETRY_S})
        pass_time(201.0)
        eventually(lambda: (one.held_until, other.held_until), (801, 801))
    assert ["token=7" in each.path for each in node.seen[2:5]] == [False, True, True]


@pytest.mark.parametrize("block", BLOCKS)
def test_a_hanging_renewal_is_sent_again_at_half_of_the_ttl(node, block, pass_time, monkeypatch):
    node.script, hangs, resume = [KEPT], threading.Event(), threading.Event()
    ask = Client._ask

    def hang_once(client, call, timeout_s):
        if node.seen and not hangs.is_set():
            hangs.set()
            resume.wait(PATIENCE_S)
            raise Unreachable("No connection.")
        return ask(client, call, timeout_s)

    monkeypatch.setattr(Client, "_ask", hang_once)
    with Client(node.address) as client, BLOCKS[block](client):
        pass_time(200.0)
        assert hangs.wait(PATIENCE_S)
        pass_time(300.0)
        node.wait_for_requests(2)
    resume.set()
    assert "token=7" in node.seen[1].path or node.seen[1].command["cmd"] == "renew"


@pytest.mark.asyncio
@pytest.mark.parametrize("block", BLOCKS)
async def test_the_event_loop_takes_over_renewals_while_the_renewal_thread_cannot_connect(
    node, block, pass_time, monkeypatch
):
    node.script, has_failed = [KEPT], threading.Event()

    def fail(client, call, timeout_s):
        has_failed.set()
        raise Unreachable("No connection.")

    monkeypatch.setattr(Client, "_ask", fail)
    async with AsyncClient(node.address) as client, BLOCKS[block](client) as held:
        pass_time(200.0)
        assert await asyncio.to_thread(has_failed.wait, PATIENCE_S)
        for now in (300.0, 700.0, 1100.0):
            pass_time(now)
            await asyncio.to_thread(
                eventually, lambda: [each.late_at for each in unconfirmed(client._renewals)], [now + 100]
            )
            held.check()
        assert len(node.seen) == 4
