"""Calls share connections to a node that announces pipelining, and each still has an end of its own."""

import asyncio
import re
import socket
from contextlib import asynccontextmanager, closing, suppress

import pytest

from dkv.client.requests.protocol import Request
from dkv.client.requests.steps import Failure, Send
from dkv.client.transport import pool_aio

pytestmark = pytest.mark.asyncio

THROUGH_HAPROXY = b"Keep-Alive: pipeline=8\r\n"
DIRECT = b"Connection: keep-alive\r\n" + THROUGH_HAPROXY


class Node:
    """Answers in order with the path. ``/stall…`` waits for ``gate``, ``/relayed…`` is sent back if it comes on a
    shared connection, ``/close`` is the last reply of its connection, and ``/drop`` ends it without one."""

    def __init__(self, announcement):
        self.announcement = announcement
        self.pool = pool_aio.Pool(None, lambda address: socket.socket(*address[:3]))
        self.tasks, self.seen, self.gate, self.is_stalled = [], [], asyncio.Event(), asyncio.Event()

    async def serve(self, reader, writer):
        self.tasks.append(asyncio.current_task())
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                path, group = head.split()[1], re.search(rb"group=(\d+)", head)
                self.seen.append((path.decode(), group and int(group[1])))
                if path == b"/drop":
                    return
                if path.startswith(b"/stall"):
                    self.is_stalled.set()
                    await self.gate.wait()
                status = 421 if group and path.startswith(b"/relayed") else 200
                more = b"Connection: close\r\n" if path == b"/close" else self.announcement
                writer.write(b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n%s\r\n%s" % (status, len(path), more, path))
                if path == b"/close":
                    await reader.read()

    def ask(self, path, group=1, timeout_s=60):
        return asyncio.create_task(
            self.pool.exchange(Send(self.address, Request("GET", path), timeout_s, group, "log"))
        )


@asynccontextmanager
async def serving(monkeypatch, *, announcement=DIRECT, unshared=0):
    monkeypatch.setattr(pool_aio, "ANNOUNCEMENT_S", 15)
    monkeypatch.setattr(pool_aio, "UNSHARED_S", 60)
    monkeypatch.setattr(pool_aio, "CONNECT_TIMEOUT_S", 60)
    monkeypatch.setattr("dkv.client.requests.steps.CONNECT_TIMEOUT_S", 60)
    node = Node(announcement)
    async with await asyncio.start_server(node.serve, "127.0.0.1", 0) as server:
        node.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        try:
            if not unshared:
                await node.ask("/first")
            monkeypatch.setattr(pool_aio, "UNSHARED_CALLS_MAX", unshared)
            yield node
        finally:
            node.gate.set()
            await node.pool.close()
            await asyncio.gather(*node.tasks)


def ends(outcomes):
    return [getattr(each, "failure", None) or each.body.decode() for each in outcomes]


@pytest.mark.parametrize("announcement", [DIRECT, THROUGH_HAPROXY, b""], ids=["node", "haproxy", "old node"])
async def test_a_burst_shares_a_connection_only_if_the_node_announces_pipelining(monkeypatch, announcement):
    paths, announces = [f"/{number}" for number in range(50)], announcement == DIRECT
    async with serving(monkeypatch, announcement=announcement, unshared=4) as node:
        assert ends(await asyncio.gather(*map(node.ask, paths))) == paths
        assert sum(group is not None for _, group in node.seen) == (46 if announces else 0)
        assert not announces or len(node.tasks) == 5


async def test_a_burst_of_calls_opens_few_connections_while_waiting_to_learn_if_the_node_can_pipeline(monkeypatch):
    async def wait(heard, timeout_s):
        if timeout_s > pool_aio.ANNOUNCEMENT_S:
            await heard.wait()

    monkeypatch.setattr(pool_aio, "_wait", wait)
    paths = [f"/{number}" for number in range(100)]
    async with serving(monkeypatch, unshared=4) as node:
        assert ends(await asyncio.gather(*map(node.ask, paths))) == paths
        assert 4 < sum(group is None for _, group in node.seen) <= pool_aio.DIALS_PER_ANNOUNCEMENT


async def test_a_stalled_pipelined_call_does_not_delay_calls_to_other_raft_groups(monkeypatch):
    async with serving(monkeypatch) as node:
        stalled, cancelled, hasty, patient = node.ask("/stall"), node.ask("/b"), node.ask("/c", 1, 2), node.ask("/d")
        await node.is_stalled.wait()
        cancelled.cancel()
        assert ends([await node.ask("/other", 2), await hasty]) == ["/other", Failure.SILENT]
        assert ends([await node.ask("/later")]) == ["/later"]  # A connection on which a call timed out gets no more.
        node.gate.set()
        assert ends([await stalled, await patient]) == ["/stall", "/d"]


async def test_no_more_requests_are_pipelined_than_the_node_has_announced(monkeypatch):
    async with serving(monkeypatch) as node:
        calls = [node.ask("/stall") for _ in range(8)]
        assert ends([await node.ask("/ninth", 1, 0.05)]) == [Failure.NOT_SENT]
        node.gate.set()
        assert ends(await asyncio.gather(*calls)) == ["/stall"] * 8
        assert "/ninth" not in dict(node.seen)


async def test_calls_to_a_raft_group_stop_sharing_a_connection_after_a_misdirected_error(monkeypatch):
    async with serving(monkeypatch) as node:
        assert ends([await node.ask("/relayed"), await node.ask("/a"), await node.ask("/b", 2)]) == [
            "/relayed",
            "/a",
            "/b",
        ]
        assert node.seen[1:] == [("/relayed", 1), ("/relayed", None), ("/a", None), ("/b", 2)]


@pytest.mark.parametrize(
    ("path", "wanted"), [("/close", ["/close", Failure.NOT_SENT]), ("/drop", [Failure.LOST, Failure.LOST])]
)
async def test_pipelined_calls_on_a_closed_connection_count_as_lost_unless_the_node_announced_the_close(
    monkeypatch, path, wanted
):
    async with serving(monkeypatch) as node:
        assert ends(await asyncio.gather(node.ask(path), node.ask("/behind"))) == wanted
        assert ends([await node.ask("/again")]) == ["/again"]


async def test_connection_sharing_stops_when_the_node_stops_announcing_pipelining(monkeypatch):
    async with serving(monkeypatch) as node:
        node.announcement = b""
        await node.ask("/a")
        await node.ask("/b")
        assert node.seen[1:] == [("/a", 1), ("/b", None)]
