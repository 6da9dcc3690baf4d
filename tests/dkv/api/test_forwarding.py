"""Requests that a follower passes on: once, one hop, within the deadline, with an honest outcome."""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from dkv.api.server import OnFollower
from tests.dkv.api.followers import follow, standing_clock
from tests.waiting import until

pytestmark = pytest.mark.asyncio


@asynccontextmanager
async def stranger(script: Any) -> AsyncIterator[tuple[str, list[bytes]]]:
    """A server that reads one request per connection and does as ``script(writer)`` says; what it read."""
    seen: list[bytes] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while head := await reader.readuntil(b"\r\n\r\n"):
                length = re.search(rb"content-length: (\d+)", head.lower())
                await reader.readexactly(int(length[1]) if length else 0)
                seen.append(head)
                if not await script(writer, len(seen)):
                    break
        except asyncio.IncompleteReadError, ConnectionError:
            pass
        finally:
            writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}", seen


async def test_a_forwarded_request_returns_the_leaders_status_and_headers(start_edge: Any) -> None:
    async with start_edge() as leader, start_edge() as follower:
        leader.store.name = "n9"
        follow(follower, leader.rest)
        answer = await follower.ask("PUT", "/v1/kv/a%2Fb?forward=1&cas=0", "1", Idempotency_Key="k", X_Request_Id="r1")
        missing = await follower.ask("GET", "/v1/kv/x?level=weak&forward")
        batch = await follower.ask("POST", "/?forward=1", [{"cmd": "set", "key": "c", "val": "1"}])
        large = await follower.ask("PUT", "/v1/kv/l?forward=1", "x" * 2**20)
        (command,) = leader.store.writes[0]
    assert (answer.status, answer.body["revision"]) == (200, 11)
    assert (command.key, command.cas, command.id) == ("a/b", 0, "k")
    assert answer.headers["X-DKV-Node"] == "n9"
    assert answer.headers["X-Request-Id"] == "r1"
    assert (missing.status, missing.body["code"]) == (404, "KEY_NOT_FOUND")
    assert batch.status == 200
    assert large.status == 200


async def test_a_follower_in_forward_mode_forwards_writes_but_not_a_request_to_leave_the_cluster(
    start_edge: Any,
) -> None:
    async with start_edge() as leader, start_edge(on_follower=OnFollower.FORWARD) as follower:
        follow(follower, leader.rest)
        follower.operations.fail = follower.store.fail
        assert (await follower.ask("PUT", "/v1/kv/a", "1")).status == 200
        assert (await follower.ask("PUT", "/v1/kv/a?forward=0", "1")).status == 307
        assert (await follower.ask("PUT", "/v1/locks/a?id=me&ttl=5")).status == 200
        assert (await follower.ask("DELETE", "/v1/locks/a?id=me&forward=0")).status == 307
        assert (await follower.ask("DELETE", "/nodes/n3")).status == 200
        assert (await follower.ask("POST", "/leave")).body["code"] == "NO_LEADER"
        assert leader.operations.calls == [("remove", "n3")], "the leader is not made to leave"


async def test_forward_mode_answers_503_instead_of_redirecting_if_the_leader_was_deposed(start_edge: Any) -> None:
    async with start_edge() as former, start_edge(on_follower=OnFollower.FORWARD) as follower:
        follow(former, "127.0.0.1:9")
        follow(follower, former.rest)
        answer = await follower.ask("PUT", "/v1/kv/a", "1")
    assert (answer.status, answer.body["outcome"], answer.body["retryable"]) == (503, "not_applied", True)


async def test_a_forwarded_lock_request_does_not_keep_the_lock_if_the_client_disconnects(start_edge: Any) -> None:
    async with start_edge() as leader, start_edge(on_follower=OnFollower.FORWARD) as follower, asyncio.timeout(30):
        follow(follower, leader.rest)
        await leader.ask("PUT", "/v1/locks/a?id=holder&ttl=60")
        waiter = asyncio.create_task(follower.ask("PUT", "/v1/locks/a?id=dead&ttl=3600&wait=60"))
        await until(lambda: len(leader.store.locks()))
        waiter.cancel()
        await until(lambda: follower.server._admission.is_idle and leader.server._admission.is_idle)
        await leader.ask("GET", "/livez")
        await leader.ask("DELETE", "/v1/locks/a?id=holder")
        assert (await leader.ask("PUT", "/v1/locks/a?id=next&ttl=5&wait=20")).status == 200


async def test_a_request_is_forwarded_at_most_once_and_then_redirected(start_edge: Any) -> None:
    async with start_edge() as third, start_edge(on_follower=OnFollower.FORWARD) as second, start_edge() as first:
        follow(second, third.rest)
        follow(first, second.rest)
        for key in ("a", "%C3%A9" * 2048):  # the Location is as long as the URL
            answer = await first.ask("PUT", f"/v1/kv/{key}?forward=1", "1")
            assert (answer.status, answer.body["code"]) == (307, "NOT_LEADER")
            assert answer.headers["Location"] == f"http://{third.rest}/v1/kv/{key}?forward=1"
        assert not third.store.writes


async def test_a_write_forwarded_to_an_unreachable_leader_fails_as_not_applied(
    start_edge: Any, unused_tcp_port: int
) -> None:
    async with start_edge() as follower:
        follow(follower, f"127.0.0.1:{unused_tcp_port}")
        answer = await follower.ask("PUT", "/v1/kv/a?forward=1", "1")
    assert (answer.status, answer.body["code"], answer.body["outcome"]) == (503, "NO_LEADER", "not_applied")
    assert answer.body["retryable"] is True


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
async def test_a_forwarded_write_has_an_unknown_outcome_if_the_connection_breaks_after_sending(
    start_edge: Any, method: str
) -> None:
    async def first_answers_then_cuts(writer: asyncio.StreamWriter, count: int) -> bool:
        if count == 1:
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{}")
            await writer.drain()
        return count == 1

    async with stranger(first_answers_then_cuts) as (rest, seen), start_edge() as follower:
        follow(follower, rest)
        body = "1" if method == "PUT" else None
        assert (await follower.ask(method, "/v1/kv/a?forward=1", body)).status == 200
        answer = await follower.ask(method, "/v1/kv/a?forward=1", body)
        assert (answer.status, answer.body["code"], answer.body["outcome"]) == (503, "LEADERSHIP_LOST", "unknown")
        assert len(seen) == 2


async def test_a_truncated_reply_from_the_leader_reports_an_unknown_outcome(start_edge: Any) -> None:
    async def half(writer: asyncio.StreamWriter, count: int) -> bool:
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 200\r\n\r\n{")
        await writer.drain()
        return False

    async with stranger(half) as (rest, _), start_edge() as follower:
        follow(follower, rest)
        answer = await follower.ask("PUT", "/v1/kv/a?forward=1", "1")
    assert (answer.status, answer.body["outcome"]) == (503, "unknown")


async def test_forwarding_to_an_unresponsive_leader_times_out_with_an_unknown_outcome(start_edge: Any) -> None:
    async def silent(writer: asyncio.StreamWriter, count: int) -> bool:
        return True

    async with stranger(silent) as (rest, seen), start_edge() as follower:
        follow(follower, rest)
        answer = await follower.ask("PUT", "/v1/kv/a?forward=1", "1", X_DKV_Timeout="2000ms")
        assert (answer.status, answer.body["code"], answer.body["outcome"]) == (504, "TIMEOUT", "unknown")
        timeout = next(line for line in seen[0].split(b"\r\n") if line.lower().startswith(b"x-dkv-timeout"))
        assert 0.0 < float(timeout.split(b": ")[1]) < 2


async def test_a_forwarded_write_times_out_with_an_unknown_outcome_if_a_responsive_leader_freezes(
    start_edge: Any,
) -> None:
    """Only a dial that times out at a leader which has just answered means that it is busy and nothing was sent."""

    async def answers_once(writer: asyncio.StreamWriter, count: int) -> bool:
        if count == 1:
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{}")
            await writer.drain()
        return True

    async with stranger(answers_once) as (rest, _), start_edge(clock=standing_clock()) as follower:
        follow(follower, rest)
        assert (await follower.ask("PUT", "/v1/kv/a?forward=1", "1", X_DKV_Timeout="60")).status == 200
        answer = await follower.ask("PUT", "/v1/kv/a?forward=1", "2", X_DKV_Timeout="300ms")
    assert (answer.status, answer.body["code"], answer.body["outcome"]) == (504, "TIMEOUT", "unknown")


@pytest.mark.parametrize(
    ("request_line", "body"),
    [
        ("PUT /v1/kv/a?forward", b'"1"'),
        ("POST /?forward", b'{"cmd": "set", "key": "a", "val": "1"}'),
        ("POST /v1/txn?forward", b'{"then": [{"cmd": "delete", "key": "a"}]}'),
        ("DELETE /v1/kv?prefix=a&forward", b"{}"),
    ],
)
async def test_a_write_with_expect_100_continue_has_an_unknown_outcome_if_the_leader_disconnects(
    start_edge: Any, request_line, body
) -> None:
    async def hang_up(writer: asyncio.StreamWriter, count: int) -> bool:
        return False

    async with stranger(hang_up) as (rest, seen), start_edge() as follower:
        follow(follower, rest)
        reader, writer = await asyncio.open_connection("127.0.0.1", follower.port)
        headers = "Host: h\r\nConnection: close\r\nExpect: 100-continue\r\nTransfer-Encoding: chunked"
        writer.write(f"{request_line} HTTP/1.1\r\n{headers}\r\n\r\n".encode())
        assert b"100 Continue" in await reader.readuntil(b"\r\n\r\n")
        writer.write(b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body))
        answer = await reader.read()
        writer.close()
    assert len(seen) == 1
    assert b'"outcome":"unknown"' in answer


async def test_a_client_that_half_closes_a_lock_request_gets_an_unknown_outcome_if_the_leader_hangs(start_edge) -> None:
    async with start_edge() as leader, start_edge() as follower:
        follow(follower, leader.rest)
        await leader.ask("PUT", "/v1/locks/l?id=a&ttl=30")
        leader.store.gate = asyncio.Event()
        reader, writer = await asyncio.open_connection("127.0.0.1", follower.port)
        writer.write(b"PUT /v1/locks/l?id=b&ttl=30&wait=20&forward HTTP/1.1\r\nHost: h\r\n\r\n")
        writer.write_eof()
        answer = await reader.read()
        writer.close()
        leader.store.gate.set()
    assert b'"outcome":"unknown"' in answer


@pytest.mark.parametrize(("value", "status"), [("True", 200), ("yes", 200), ("", 200), ("FALSE", 307), ("%30", 307)])
@pytest.mark.parametrize(
    ("method", "target", "body"),
    [("PUT", "/v1/kv/k?raw=TRUE&", b"v"), ("POST", "/leader?", None), ("PATCH", "/v1/shards?", {"balance": True})],
)
async def test_a_follower_forwards_or_redirects_every_request_form_that_the_leader_accepts(
    start_edge, method, target, body, value, status
):
    async with start_edge() as leader, start_edge() as follower:
        follow(follower, leader.rest)
        follower.operations.fail = follower.store.fail
        answers = [await node.ask(method, f"{target}forward={value}", body) for node in (leader, follower)]
        assert [(each.status, "Date" in each.headers) for each in answers] == [(200, True), (status, True)]
