"""How a node ends the requests that wait, its own and the forwarded ones."""

import asyncio
from contextlib import closing

import pytest

from dkv.api.admission.long_requests import SLICE
from dkv.errors import LeaderHint, LeadershipLost
from dkv.kv import locks
from dkv.kv.commands import Op
from dkv.runtime.clock import MonotonicClock
from tests.dkv.api.followers import pair
from tests.dkv.api.lock_requests import begin, path
from tests.dkv.api.raw_requests import request
from tests.waiting import until

pytestmark = pytest.mark.asyncio

WAIT = path("bob", ttl=40, wait=50, forward=1)


def have_all_hung_up(edge):
    in_lane = [lane.has_hung_up() for lane in edge.server._lanes.open]
    return all(in_lane) and all(each.has_ended for each in edge.server._server.connections)


def holder(store):
    lock = store.locks().get("jobs")
    return lock and lock.holder.id


async def give(store, id):
    await store.write([locks.lock("jobs", id, 40_000)], deadline=0)


async def test_a_draining_node_ends_only_a_few_waiting_requests_per_event_loop_iteration(start_edge):
    async with start_edge() as edge:
        long_requests = edge.server._long_requests
        room = long_requests.room("wait", 10 * SLICE)

        async def wait():
            with long_requests.enter_unattended(room) as waiting:
                await waiting.sleep(MonotonicClock.now() + 600)

        waits = asyncio.gather(*(wait() for _ in range(room.limit)), return_exceptions=True)
        await until(lambda: len(room.open) == room.limit)
        edge.server.drain()
        while before := len(room.open):
            await asyncio.sleep(0)
            assert before - len(room.open) <= SLICE
        assert {each.code for each in await waits} == {"SHUTTING_DOWN"}


async def test_a_lock_waiter_stays_queued_when_the_forwarding_follower_shuts_down(start_edge):
    async with pair(start_edge, clock=MonotonicClock()) as (leader, follower):
        await give(leader, "ann")
        waiting = asyncio.create_task(follower.ask("PUT", WAIT))
        await until(lambda: len(leader.locks()))
        follower.server.drain()
        error = (await waiting).body
        assert (error["code"], error["outcome"], error["retryable"]) == ("SHUTTING_DOWN", "unknown", True)
        assert [each.id for each in leader.locks().get("jobs").waiting] == ["bob"]


async def test_a_lock_waiter_that_disconnects_ends_its_request_but_stays_in_the_queue(start_edge):
    async with start_edge() as edge:
        await give(edge.store, "ann")
        (await begin(edge, 1, WAIT)).cancel()
        await until(lambda: edge.server._admission.is_idle)
        assert (await edge.ask("GET", "/v1/locks/jobs")).body["waiting"] == 1
        await edge.ask("DELETE", path("ann"))
        await until(lambda: holder(edge.store) is None)


@pytest.mark.parametrize("is_free", [True, False])
async def test_a_forwarded_lock_request_is_answered_even_if_the_client_half_closes_at_once(
    start_edge, is_free, monkeypatch
):
    monkeypatch.setattr("dkv.api.forwarding.forwarder.LAST_REPLY_S", 3600)
    async with pair(start_edge, clock=MonotonicClock()) as (leader, follower):
        if not is_free:
            await give(leader, "ann")
        reader, writer = await asyncio.open_connection("127.0.0.1", follower.port)
        with closing(writer):
            writer.write(request("PUT", WAIT))
            writer.write_eof()
            assert (b" 200 " if is_free else b"was not granted to this client") in await reader.read()
        assert (await follower.ask("DELETE", path("ann", forward=1))).status == 200
        await until(lambda: holder(leader) == ("bob" if is_free else None))


async def test_a_granted_lock_is_released_if_the_waiter_disconnects_while_claiming_it(start_edge):
    async with start_edge() as edge:
        await give(edge.store, "ann")
        waiting = await begin(edge, 1, WAIT)
        await edge.store.write([locks.unlock("jobs", "ann")], deadline=0)
        edge.store.gate = asyncio.Event()
        await until(lambda: len(edge.store.deadlines) == 4)
        waiting.cancel()
        await until(lambda: have_all_hung_up(edge))
        edge.store.gate.set()
        await until(lambda: holder(edge.store) is None)


async def test_a_holder_keeps_the_lock_if_it_repeats_the_request_and_half_closes_during_a_leader_change(start_edge):
    async with pair(start_edge, clock=MonotonicClock()) as (leader, follower):
        await give(leader, "bob")
        own, asked, leader.gate = follower.store, len(leader.deadlines), asyncio.Event()
        reader, writer = await asyncio.open_connection("127.0.0.1", follower.port)
        with closing(writer):
            writer.write(request("PUT", WAIT))
            await until(lambda: len(leader.deadlines) > asked)
            own.machine, own.index, own.fail, own.leader = leader.machine, leader.index, None, LeaderHint("n1", "")
            asked, own.gate = len(own.deadlines), asyncio.Event()
            await until(lambda: len(own.deadlines) > asked)
            writer.write_eof()
            await until(lambda: have_all_hung_up(follower))
            own.gate.set()
            assert b" 200 " in await reader.read()
        assert holder(own) == "bob"


async def test_a_delayed_duplicate_of_a_retried_lock_request_does_not_acquire_the_lock(start_edge):
    async def delayed(commands, *, deadline):
        del leader.write
        copies.append(commands)
        leader.machine.ids.inherit_transient_floor(10_000)
        raise LeadershipLost("Deposed.")

    async with pair(start_edge, clock=MonotonicClock()) as (leader, follower):
        copies, leader.write = [], delayed
        assert (await follower.ask("PUT", WAIT)).status == 200
        await follower.ask("DELETE", path("bob", forward=1))
        await leader.write(copies[0], deadline=0)
        assert (copies[0][0].op, holder(leader)) == (Op.LOCK, None)


@pytest.mark.slow
async def test_a_lock_request_to_an_unresponsive_leader_times_out_at_most_a_second_late(start_edge):
    async with pair(start_edge, clock=MonotonicClock()) as (leader, follower):
        leader.gate = asyncio.Event()
        waiting = asyncio.create_task(follower.ask("PUT", path("bob", ttl=40, wait="100ms", forward=1)))
        await until(lambda: follower.server._admission.waiting or waiting.done())
        assert follower.store.deadlines[-1] < MonotonicClock.now() + 1.1
        assert (await waiting).body["code"] == "TIMEOUT"
