"""A renewal that the node may delay counts as neither late nor slow, and confirms the client's list of members."""

import math
from functools import partial
from itertools import pairwise
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from dkv.client.kernel.probes import CONFIRMED_INTERVALS_MAX, MEMBERS_INTERVAL_S, MEMBERS_JITTER
from dkv.client.locking import locks
from dkv.client.locking.ephemeral import GRID_S, Registration, _KeyLease
from dkv.client.locking.lease_states import Record
from dkv.client.locking.renewals import LOCK_CREW, Renewals, Runner
from dkv.errors import Unreachable
from dkv.protocol.delays import allowed_s, delay_s_for
from tests.dkv.client.model import NODES, A, Run, refusal, reply

RENEWAL = replace(locks.renew("l", "me", 10, 7), delay_s=0.25)


class Cluster:
    """Delays each renewal for as long as it allows. ``digest`` is None for nodes before 0.19."""

    def __init__(self, addresses=NODES, latency_s=0.002):
        self.run = Run(self.serve, addresses=addresses)
        self.latency_s, self.digest, self.listed_at, self.refusals = latency_s, "ab", [], []

    def serve(self, send, trace, deliver):
        delay_s = allowed_s(send.request.headers.get("Keep-Alive", ""))
        answer = reply({"token": 7, "ttl": 10, "waited": 0})
        if send.request.path == "/nodes":
            self.listed_at.append(self.run.now)
            answer = reply({"members": [{"rest": node, "voter": True} for node in NODES]})
        elif self.refusals:
            answer = reply(*self.refusals.pop())
        if self.digest is not None:
            answer.headers.update({"x-dkv-delayed": str(delay_s), "x-dkv-members": self.digest})
        self.run.after(delay_s + self.latency_s, partial(deliver, answer))

    def renew(self, times):
        for number in range(times):
            self.run.after(3 * number, partial(self.run.call, RENEWAL))
        self.run.finish()
        return [send for send in self.run.sent if send.request.path != "/nodes"]


@pytest.mark.parametrize("addresses", [NODES, ("127.0.0.1:9",)], ids=["direct", "balancer"])
@pytest.mark.parametrize("latency_s", [0.002, 0.08])
def test_a_delayed_renewal_causes_no_copy_and_no_search_for_the_leader(addresses, latency_s):
    cluster = Cluster(addresses, latency_s)
    assert [send.request.headers["Keep-Alive"] for send in cluster.renew(10)] == ["delay=0.25"] * 10
    assert cluster.run.nodes.latencies.of_calls(cluster.run.nodes.routes.group_of(None), "").usual_s == pytest.approx(
        latency_s
    )


def test_only_the_first_request_of_a_renewal_may_be_delayed():
    cluster = Cluster()
    cluster.refusals = [refusal("NO_LEADER", A)]
    renewals = [send for send in cluster.renew(1) if not send.is_probe]
    assert ["Keep-Alive" in send.request.headers for send in renewals] == [True, False]


@pytest.mark.parametrize(("digest", "intervals"), [("ab", CONFIRMED_INTERVALS_MAX), (None, 1)])
def test_the_members_are_fetched_rarely_while_renewals_confirm_them(digest, intervals):
    cluster = Cluster()
    cluster.digest = digest
    cluster.renew(100)
    gaps_s = [later - earlier for earlier, later in pairwise(cluster.listed_at)]
    assert intervals * MEMBERS_INTERVAL_S * (1 - MEMBERS_JITTER) <= min(gaps_s)
    assert max(gaps_s) <= intervals * MEMBERS_INTERVAL_S + 3


@pytest.mark.parametrize("changed_at", range(20, 70, 7))
def test_a_change_of_the_members_is_fetched_after_the_next_renewal(changed_at):
    cluster = Cluster()
    cluster.run.after(changed_at, partial(setattr, cluster, "digest", "cd"))
    cluster.renew(40)
    assert any(changed_at <= at <= changed_at + 3.5 for at in cluster.listed_at)


@pytest.mark.parametrize("ttl_s", [0.3, 1, 6, 10, 30, 3600])
def test_a_delayed_renewal_still_comes_within_a_third_of_the_time_to_live_after_an_undelayed_one(ttl_s):
    key = _KeyLease(Registration("k", "v", ttl_s), None, 0.0, None, None, None)
    tenure = locks.Tenure(locks.Terms("l", ttl_s, None, None), lambda: 0.0)
    tenure._hold(locks.GrantReply(7, ttl_s, 0), 0.0, ttl_s)
    for lease in key, locks.LockLease(tenure, None, None):
        assert ttl_s / 5 <= lease.next_at(0.0, None) <= ttl_s / 3 - delay_s_for(ttl_s)


@pytest.mark.parametrize("ttl_s", [0.3, 1, 2, 3, 4.5, 5, 6, 7.5, 8, 10, 30])
def test_allowing_a_delay_makes_a_key_renew_at_most_one_step_of_the_grid_earlier(ttl_s):
    key = _KeyLease(Registration("k", "v", ttl_s), None, 0.0, None, None, None)
    grid_s = min(GRID_S, ttl_s / 10)
    assert ttl_s / 3 // grid_s * grid_s - key.next_at(0.0, None) <= (GRID_S if delay_s_for(ttl_s) else 0)


class Lease:
    key, name, ttl_s, late_run = None, "l", 10, None

    def renewing(self):
        yield locks.renew("l", "me", 10, 7), 1.0

    def report(self, now, error):
        pass

    def next_at(self, now, error):
        return now

    def ends_at(self):
        return math.inf


def test_the_wait_in_the_client_shortens_the_delay_and_a_retry_or_a_late_copy_has_none():
    clock, delays_s, errors = SimpleNamespace(now=0.0), [], []

    def run(call, timeout_s):
        delays_s.append(call.delay_s)
        if errors:
            raise errors.pop()

    def renew(waited_s):
        renewals._enqueue(lease, renewals._runner, clock.now)
        clock.now += waited_s
        renewals._renew([lease])

    lease, renewals = Lease(), Renewals(None, lambda: clock.now)
    lease.late_run, renewals._runner, renewals._records[lease] = run, Runner(run), Record(0.0)
    renew(0.0)
    renew(0.5)
    errors.append(Unreachable("No."))
    renew(0.125)
    renewals._renew_late([lease])
    renew(0.0)
    renew(0.0)
    assert delays_s == [0.25, 0, 0.125, 0, 0, 0.25]


def test_a_worker_hangs_only_after_its_delay_and_leases_with_a_shorter_one_have_their_own_workers():
    renewals = Renewals(None, lambda: 0.0)
    for ttl_s in (0.3, 1, 5, 10, 60):
        lease = Lease()
        lease.ttl_s, renewals._records[lease] = ttl_s, Record(0.0)
        renewals._enqueue(lease, Runner(None), 0.0)
    queues = renewals._queues.values()
    assert [[lease.ttl_s for lease in queue.leases] for queue in queues] == [[0.3, 1], [5], [10, 60]]
    assert [queue.crew.hangs_after_s - LOCK_CREW.hangs_after_s for queue in queues] == pytest.approx([0, 0.15, 0.25])
