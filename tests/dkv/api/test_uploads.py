"""Large requests at a small node: in bursts, through a follower, and from slow senders."""

import asyncio
import json
from contextlib import ExitStack, asynccontextmanager, closing

import pytest

from dkv.api.admission.bulk import READ_MAX, Bulk
from dkv.api.admission.fair_queue import Job
from dkv.api.admission.limits import Limits
from dkv.client.requests.steps import TIMED_OUT, Failed, Failure
from dkv.errors import LeaderHint
from dkv.node.memory_budget import bodies_bytes_max
from dkv.runtime.counters import QueueMeter
from tests.dkv.api.followers import follow, standing_clock
from tests.dkv.api.raw_requests import command, request
from tests.waiting import until

pytestmark = pytest.mark.asyncio

LARGE = "x" * 100_000
FORWARDED = "/v1/kv/k?forward=1"
PATIENT = Limits(request_timeout_s=50, body_timeout_s=600, in_flight_body_bytes_max=bodies_bytes_max(2**30 // 3))


@asynccontextmanager
async def two_nodes(start_edge, clock):
    async with start_edge(clock=standing_clock()) as leader, start_edge(clock=clock, limits=PATIENT) as follower:
        follow(follower, leader.rest)
        yield leader, follower


async def flood(leader, follower):
    """Send 30 large sets, of which the leader gets seven. Return the gate that holds those, and all the answers."""
    gate = leader.store.gate = asyncio.Event()
    answers = asyncio.gather(*(follower.ask("PUT", FORWARDED, LARGE) for _ in range(30)))
    queue = follower.server._admission.bulk.work_at("n9")
    await until(lambda: (len(leader.store.deadlines), len(queue.waiting)) == (7, 23))
    leader.store.gate = None
    return gate, answers


async def test_a_follower_limits_concurrent_forwarded_uploads_and_refuses_overdue_ones(start_edge):
    clock = standing_clock()
    async with two_nodes(start_edge, clock) as (leader, follower):
        gate, answers = await flood(leader, follower)
        assert leader.server._lanes.places.taken == len(leader.server._intake._exempt) == 7
        assert (await follower.ask("PUT", FORWARDED, "small")).status == 200
        renewals = [command("renew", "k", ttl=5)] * 100
        assert (await follower.ask("POST", "/?forward=1", renewals)).status == 200
        clock.now = lambda: 1035.0  # The timeout is 50 s.
        await until(lambda: not follower.server._admission.bulk.waiting)
        gate.set()
        refusals = [(each.status, each.body["outcome"]) for each in await answers if each.status != 200]
        assert refusals == [(429, "not_applied")] * 23
        assert len(leader.store.writes) == 7 + 2


@pytest.mark.parametrize("queued_s", [0, 10])
async def test_uploads_that_wait_at_a_follower_go_to_the_next_leader(start_edge, queued_s):
    clock = standing_clock()
    async with two_nodes(start_edge, clock) as (leader, follower):
        gate, answers = await flood(leader, follower)
        clock.now = lambda: 1000.0 + queued_s
        follower.store.leader = LeaderHint("n1", follower.rest)
        follower.store.fail = None
        gate.set()
        assert {each.status for each in await answers} == {200}
        assert (len(leader.store.writes), len(follower.store.writes)) == (7, 23)


@pytest.mark.parametrize(("has_answered", "code"), [(True, "BUSY"), (False, "NO_LEADER")])
async def test_a_connect_timeout_to_a_leader_that_answered_recently_is_reported_as_busy(start_edge, has_answered, code):
    async def time_out(send):
        now = clock.now() + 1
        clock.now = lambda: now
        clock.until = lambda deadline: deadline - now
        return Failed(Failure.NOT_SENT, TIMED_OUT)

    clock = standing_clock()
    async with two_nodes(start_edge, clock) as (_, follower):
        if has_answered:
            await follower.ask("PUT", FORWARDED, "v")
        follower.server._forwarder._pools.exchange = time_out
        answer = await follower.ask("PUT", FORWARDED, "v", X_DKV_Timeout="5")
        assert (answer.body["code"], answer.body["outcome"]) == (code, "not_applied")


@pytest.mark.parametrize(
    "asked", [("GET", "/v1/kv?prefix=k"), ("POST", "/", [command("set", "k", "v")] * 500)], ids=["listings", "batches"]
)
async def test_a_node_with_little_memory_queues_many_requests_if_they_are_small(start_edge, asked):
    async with start_edge(clock=standing_clock(), limits=Limits(waiting_fraction=4 / READ_MAX)) as edge:
        edge.store.gate = asyncio.Event()
        answers = asyncio.gather(*(edge.ask(*asked) for _ in range(30)))
        await until(lambda: edge.server._admission.in_flight == 30)
        assert edge.server._admission.bulk.waiting > 4
        edge.store.gate.set()
        assert {each.status for each in await answers} == {200}
        assert set(edge.store.deadlines) == {1005, 1007.5}, "those that have waited get more time"


async def begin_upload(edge, stack, data):
    reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
    stack.enter_context(closing(writer)).write(data)
    return reader, writer


@pytest.mark.parametrize(("headers", "deadline"), [((), 1070), (("X-DKV-Timeout: 50",), 1050)], ids=["usual", "own"])
@pytest.mark.parametrize("target", ["/", "/v1/txn"])
async def test_the_upload_time_counts_against_an_explicit_timeout_but_not_against_the_default_timeout(
    start_edge, target, headers, deadline
):
    sets = [command("set", "k", LARGE * 2)]
    data = request(
        "POST", f"{target}?forward=1", json.dumps(sets if target == "/" else {"then": sets}).encode(), *headers
    )
    clock = standing_clock()
    async with two_nodes(start_edge, clock) as (leader, follower):
        with ExitStack() as stack:
            reader, writer = await begin_upload(follower, stack, data[:1000])
            await until(follower.server.bodies_bytes)
            clock.now = lambda: 1020.0
            writer.write(data[1000:])
            assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"
        assert follower.store.deadlines == [deadline]
        assert leader.store.deadlines == [pytest.approx(deadline - 20, abs=0.1)]


@pytest.mark.slow
async def test_a_slow_upload_does_not_time_out_while_data_keeps_arriving(start_edge):
    data = request("PUT", "/v1/kv/k?raw", b"x" * 1_000_000)
    async with start_edge(limits=Limits(body_timeout_s=2)) as edge:
        with ExitStack() as stack:
            reader, writer = await begin_upload(edge, stack, b"")
            for offset in range(0, len(data), 70_000):
                writer.write(data[offset : offset + 70_000])
                await asyncio.sleep(0.2)
            assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"


@pytest.mark.slow
async def test_thirty_slow_uploads_do_not_block_a_fast_upload_and_all_succeed(start_edge):
    data = request("PUT", "/v1/kv/slow?raw", b"x" * 1_000_000)
    async with start_edge(clock=standing_clock(), limits=PATIENT) as edge:
        with ExitStack() as stack:
            slow = [await begin_upload(edge, stack, data[:1000]) for _ in range(30)]
            await until(lambda: edge.server._admission.in_flight == 30)
            async with asyncio.timeout(60):
                assert (await edge.ask("PUT", "/v1/kv/quick", LARGE * 10)).status == 200
            for reader, writer in slow:
                writer.write(data[1000:])
                assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"
        assert edge.server.bodies_bytes() == 0


async def test_a_connection_stays_usable_after_an_upload_is_refused_before_the_body_is_read(start_edge):
    data = request("PUT", "/v1/kv/k?raw", request("DELETE", "/v1/kv/k") * 10_000)
    async with start_edge(limits=Limits(in_flight_body_bytes_max=100_000)) as edge:
        with ExitStack() as stack:
            reader, writer = await begin_upload(edge, stack, data[:1000])
            assert b'"BUSY"' in await reader.readuntil(b"}")
            writer.write(data[1000:] + request("GET", "/livez"))
            assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"
        assert not edge.store.writes


@pytest.mark.parametrize(("late_s", "keeps_share"), [(0.0, False), (0.1, True)])
async def test_a_request_is_not_treated_as_stalled_while_its_node_is_busy(late_s, keeps_share):
    clock = standing_clock()
    bulk = Bulk(0, clock, QueueMeter())
    job = Job(0, 100)
    assert bulk.try_start(job)
    clock.now = lambda: 1001.0
    bulk._tick(1001.0 - late_s)
    assert (job in bulk.work.running) == keeps_share


async def test_the_not_leader_error_of_a_forwarded_write_keeps_no_traceback(start_edge):
    async with two_nodes(start_edge, standing_clock()) as (_, follower):
        assert (await follower.ask("PUT", FORWARDED, LARGE)).status == 200
        assert follower.store.fail.__traceback__ is None
