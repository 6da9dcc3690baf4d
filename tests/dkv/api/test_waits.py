"""``GET /v1/wait/{key}`` and the watch of one key, over a real store."""

import asyncio
from contextlib import ExitStack, closing

import pytest
import pytest_asyncio

from dkv.api.admission.long_requests import SLICE
from dkv.api.routes import waits as routes
from dkv.kv import features
from dkv.kv.commands import Command, Op
from dkv.watch import waits
from tests.dkv.api.raw_requests import request
from tests.dkv.api.root_tokens import ROOT, policy, shop
from tests.dkv.api.watching import Watched, listening
from tests.waiting import until

pytestmark = pytest.mark.asyncio

SET, DELETE = Command(Op.SET, "r/k", "new"), Command(Op.DELETE, "r/k")


@pytest_asyncio.fixture
async def watched(inside, monkeypatch):
    monkeypatch.setattr(waits, "CHECK_S", 3600.0)  # Only the history may end a wait.
    await inside.store.write([Command(Op.SET, features.KEY, str(features.LATEST))], deadline=inside.soon())
    return Watched(inside)


async def waiting(edge, query="", **headers):
    task = asyncio.create_task(edge.ask("GET", f"/v1/wait/r/k?timeout=3600&{query}", **headers))
    await until(lambda: edge.server._waits._groups or task.done())
    return task


async def write(watched, *commands):
    return await watched.inside.store.write(commands, deadline=watched.inside.soon())


@pytest.mark.parametrize(
    ("exists", "query", "commands", "value"),
    [
        (False, "until=exists", [SET], "new"),
        (False, "revision=0", [SET, DELETE], "new"),
        (True, "until=gone", [DELETE], None),
        (True, "until=gone", [DELETE, SET], None),
        (True, "until=gone", [Command(Op.DELETE_PREFIX, "r/")], None),
        (True, "until=gone", [Command(Op.RENEW, "r/k", ttl_ms=10)], None),
        (True, "revision={}", [SET], "new"),
        (True, "revision={}", [DELETE], None),
    ],
)
async def test_a_wait_for_a_key_returns_even_if_the_condition_holds_only_briefly(
    start_edge, watched, exists, query, commands, value
):
    [before] = await write(watched, Command(Op.SET, "r/k" if exists else "other", "old"))
    async with start_edge(watched) as edge:
        task = await waiting(edge, query.format(before.revision))
        await watched.set("r/", "r/k2")
        await write(watched, Command(Op.DELETE_PREFIX, "r/k2"))
        assert not task.done()
        await write(watched, *commands)
        answer = await task
        assert (answer.status, answer.body["val"], answer.body["found"]) == (200, value, value is not None)
        assert not edge.server._waits._groups


async def test_a_wait_is_answered_without_a_key_change_if_it_is_already_satisfied_expired_or_invalid(
    start_edge, watched
):
    await watched.set("k")
    codes = {"": None, "forward=1": None, "revision=0": None, "until=gone&timeout=0": "WAIT_TIMEOUT"}
    codes["until=gone&timeout=20ms"] = "WAIT_TIMEOUT"
    codes |= dict.fromkeys(["until=changed", "until=gone&revision=1", "until=x", "timeout=3601"], "BAD_REQUEST")
    async with start_edge(watched) as edge:
        assert {query: (await edge.ask("GET", f"/v1/wait/k?{query}")).body.get("code") for query in codes} == codes


async def test_the_number_of_concurrent_waits_for_keys_is_limited(start_edge, watched, monkeypatch):
    monkeypatch.setattr(routes, "WAITS_MAX", 1)
    async with start_edge(watched) as edge:
        task = await waiting(edge)
        assert (await edge.ask("GET", "/v1/wait/other")).body["code"] == "BUSY"
        edge.server.drain()
        assert (await task).body["code"] == "SHUTTING_DOWN"


async def test_a_waiting_caller_that_disconnects_frees_its_request_slot(start_edge, watched):
    async with start_edge(watched) as edge:
        (await waiting(edge)).cancel()
        await until(lambda: edge.server._admission.is_idle)


async def test_a_wait_requires_read_rights_and_gets_401_if_its_token_is_revoked(start_edge, watched):
    async with start_edge(watched, policy=policy()) as edge:
        headers = await shop(edge)
        for target in ("/v1/wait/x", "/v1/watch?key=x", "/v1/count", "/v1/kv?delimiter=/"):
            assert (await edge.ask("GET", target, **headers)).status == 403
        assert (await edge.ask("GET", "/v1/count?prefix=r/", **headers)).body["count"] == 0
        task = await waiting(edge, **headers)
        await edge.ask("DELETE", "/v1/tokens/shop", **ROOT)
        await write(watched, SET)
        assert (await task).status == 401


async def test_a_key_watch_sees_only_that_key_while_a_prefix_watch_sees_longer_keys_too(start_edge, watched):
    async with (
        start_edge(watched) as edge,
        listening(edge, "?key=ab&forward=1") as one,
        listening(edge, "?prefix=ab") as many,
    ):
        await watched.set("abc", "ab")
        for prefix in ("abc", "a"):
            await write(watched, Command(Op.DELETE_PREFIX, prefix))
        assert await one.hear(2) == ["ab", "a"]
        assert await many.hear(4) == ["abc", "ab", "abc", "a"]
        assert (await edge.ask("GET", "/v1/watch?key=a&prefix=a")).status == 400


async def test_only_a_few_finished_waits_are_answered_per_event_loop_iteration(start_edge, watched):
    async with start_edge(watched) as edge:
        with ExitStack() as stack:
            callers = [await asyncio.open_connection("127.0.0.1", edge.port) for _ in range(3 * SLICE)]
            for _, writer in callers:
                stack.enter_context(closing(writer)).write(request("GET", "/v1/wait/r/k?timeout=3600"))
            await until(lambda: edge.server._admission.waiting == len(callers))
            await write(watched, SET)
            while before := edge.server._admission.waiting:
                await asyncio.sleep(0)
                assert before - edge.server._admission.waiting <= SLICE
            assert {await reader.readline() for reader, _ in callers} == {b"HTTP/1.1 200 OK\r\n"}
