"""A handover holds a write back instead of refusing it, and a stop or a leave is announced before it begins."""

import asyncio

import pytest

from dkv.api.admission.limits import Limits
from dkv.errors import LeaderHint, LeadershipLost, MembershipRefused, NoLeader, NotLeader, ShuttingDown
from tests.dkv.api.conftest import FakeStore
from tests.dkv.api.followers import follow, standing_clock
from tests.waiting import until

pytestmark = pytest.mark.asyncio


class RefusingOnce(FakeStore):
    async def _meet(self, deadline):
        error, self.fail = self.fail, None
        if error is not None:
            raise error


@pytest.mark.parametrize(("headers", "status"), [({}, 200), ({"X_DKV_Mark": "0"}, 503)])
async def test_a_write_during_a_leader_handover_is_retried_by_the_node_unless_the_client_does_the_retries(
    start_edge, headers, status
):
    async with start_edge(RefusingOnce(fail=NoLeader("Handing over.")), clock=standing_clock()) as edge:
        assert (await edge.ask("PUT", "/v1/kv/k", "v", If_None_Match="*", **headers)).status == status


@pytest.mark.parametrize(
    ("error", "writes"),
    [
        (NoLeader("Handing over."), 1),
        (NotLeader("Handed over.", leader=LeaderHint("n3", "127.0.0.1:9")), 1),
        (ShuttingDown("Stopping."), 1),
        (LeadershipLost("It may be in the log."), 0),
    ],
)
async def test_a_write_is_forwarded_again_only_if_it_had_no_effect(start_edge, error, writes):
    async with start_edge(RefusingOnce(fail=error)) as leader, start_edge(clock=standing_clock()) as follower:
        follow(follower, leader.rest)
        answer = await follower.ask("PUT", "/v1/kv/k?forward=1", "v", If_None_Match="*", X_DKV_Timeout="60")
        assert (answer.status, len(leader.store.writes)) == (200 if writes else 503, writes)


async def test_a_node_that_is_leaving_the_cluster_fails_readyz_but_still_serves_requests(start_edge):
    async def leave(deadline):
        await refuse.wait()
        raise MembershipRefused("No.")

    refuse = asyncio.Event()
    async with start_edge(limits=Limits(shutdown_delay_s=0.01)) as edge:
        edge.operations.leave = leave
        leaving = asyncio.create_task(edge.ask("POST", "/leave"))
        await until(lambda: edge.server._admission.stops_announced)
        served, probe = await edge.ask("PUT", "/v1/kv/k", "v"), await edge.ask("GET", "/readyz")
        assert (served.status, served.headers["Connection"], probe.status) == (200, "close", 503)
        refuse.set()
        assert ((await leaving).status, (await edge.ask("GET", "/readyz")).status) == (409, 200)


async def test_readyz_fails_on_a_slow_node_only_if_the_query_has_the_parameter_named_slow(start_edge):
    statuses = {"": 200, "slow=0": 200, "from=slowlb": 200, "slow": 503, "verbose&slow=true": 503}
    async with start_edge() as edge:
        assert (await edge.ask("GET", "/readyz?slow")).status == 200
        edge.operations.status = lambda: {"troubles": [{"code": "slow", "message": "n1 is slow"}]}
        assert {query: (await edge.ask("GET", f"/readyz?{query}")).status for query in statuses} == statuses


async def test_readyz_fails_for_an_unreachable_shard_leader_only_if_the_query_asks_to_check_groups(start_edge):
    statuses = {"": 200, "groups=0": 200, "groups": 503, "wait=60&groups": 503}
    async with start_edge() as edge:
        assert (await edge.ask("GET", "/readyz?groups")).status == 200
        edge.operations.check_groups = lambda: "the link to the leader is down in group 2"
        assert {query: (await edge.ask("GET", f"/readyz?{query}")).status for query in statuses} == statuses
