"""Our own generators, as processes, against servers that answer as they are told."""

import asyncio
import random
import re
import struct
from collections import Counter
from collections.abc import Callable
from typing import Any, ClassVar

import pytest
from dkv_harness.bench import closed_loop, openloop
from dkv_harness.bench.generator_process import divided
from dkv_harness.bench.http_contender import fill, refusal
from dkv_harness.bench.traffic import Traffic, generate
from dkv_harness.bench.wires.http1 import Http1Wire
from dkv_harness.bench.wires.zookeeper import ZooKeeperDialect, ZooKeeperWire
from dkv_harness.errors import HarnessError
from dkv_harness.generators.dialects import LINEARIZABLE, DkvDialect
from dkv_harness.generators.link import connect
from dkv_harness.results.measurements import Cell


class Server(asyncio.Protocol):
    """Answers whole requests; every ``refuse_every``-th by a 503."""

    seen: ClassVar[Counter[bytes]] = Counter()
    refuse_every: ClassVar[int] = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport, self.buffer = transport, b""

    def data_received(self, data: bytes) -> None:
        self.buffer += data
        while (end := self.buffer.find(b"\r\n\r\n")) >= 0:
            length = int(self.buffer[:end].rpartition(b"Content-Length: ")[2])
            if len(self.buffer) < end + 4 + length:
                return
            Server.seen[self.buffer[end + 4 : end + 4 + length]] += 1
            self.buffer = self.buffer[end + 4 + length :]
            refused = self.refuse_every and Server.seen.total() % self.refuse_every == 0
            status = b"503 Service Unavailable" if refused else b"200 OK"
            self.transport.write(b"HTTP/1.1 " + status + b"\r\nContent-Length: 2\r\n\r\nok")


async def served(refuse_every: int = 0) -> tuple[asyncio.Server, str]:
    Server.seen, Server.refuse_every = Counter(), refuse_every
    server = await asyncio.get_running_loop().create_server(Server, "127.0.0.1", 0)
    host, port = server.sockets[0].getsockname()
    return server, f"{host}:{port}"


def http_load(keys: int = 10) -> Traffic:
    return generate(Cell(operation="set", target="leader", connections=4, keys=keys), DkvDialect(), random.Random(1))


@pytest.mark.slow
@pytest.mark.asyncio
async def test_an_open_loop_sends_exactly_the_scheduled_number_of_requests() -> None:
    server, address = await served()
    async with server:
        counted = await openloop.load([address], 4, http_load(), 1.0, 200)
    assert (counted.completed, counted.failed) == (200, 0)
    assert Server.seen.total() == sum(counted.latencies.values()) == 200
    assert set(Server.seen.values()) == {20}


@pytest.mark.slow
@pytest.mark.asyncio
async def test_an_open_loop_counts_refused_requests_as_failures() -> None:
    server, address = await served(refuse_every=4)
    async with server:
        counted = await openloop.load([address], 4, http_load(), 1.0, 200)
    assert (counted.completed, counted.failed) == (150, 50)


@pytest.mark.asyncio
@pytest.mark.slow
async def test_an_open_loop_that_cannot_connect_raises_an_error() -> None:
    with pytest.raises(HarnessError, match="no load"):
        await openloop.load(["127.0.0.1:1"], 1, http_load(), 1.0, 10)


@pytest.mark.slow
@pytest.mark.asyncio
async def test_a_server_pause_raises_the_latency_of_all_requests_scheduled_during_it() -> None:
    """Its first answer takes half a second, on its only connection: a closed loop would tell of one slow answer."""
    loop = asyncio.get_running_loop()

    class Slow(Server):
        def data_received(self, data: bytes) -> None:
            pause_s = 0.0 if Server.seen else 0.5
            loop.call_later(pause_s, super().data_received, data) if pause_s else super().data_received(data)

    Server.seen.clear()
    Server.refuse_every = 0
    server = await loop.create_server(Slow, "127.0.0.1", 0)
    host, port = server.sockets[0].getsockname()
    async with server:
        counted = await openloop.load([f"{host}:{port}"], 1, http_load(), 1.0, 200)
    felt = sum(count for value, count in counted.latencies.items() if value > 100_000)
    assert counted.completed == 200
    assert felt >= 75, "those of the first 400 ms had to wait for 100 ms and more"


@pytest.mark.asyncio
async def test_preloading_keys_retries_each_request_until_the_server_accepts_it() -> None:
    server, address = await served(refuse_every=5)
    requests = http_load(keys=30).requests
    async with server:
        await fill(address, requests)
    assert set(Server.seen) == {request.body for request in requests}


@pytest.mark.parametrize(
    ("status", "body", "why"),
    [
        (503, b'{"error": "No leader.", "code": "NO_LEADER"}', r"No leader\. \(NO_LEADER\)"),
        (502, b"<html>", "status 502, b'<html>'"),
        (0, b"", "the connection was lost"),
    ],
)
def test_the_message_for_refused_keys_quotes_the_nodes_error(status: int, body: bytes, why: str) -> None:
    assert re.fullmatch(why, refusal(status, body))


@pytest.mark.asyncio
async def test_a_closed_connection_is_reported_as_status_zero() -> None:
    told: asyncio.Queue[int] = asyncio.Queue()
    server, address = await served()
    async with server:
        link = await connect(address, lambda status, _: told.put_nowait(status))
        link.send(http_load().requests[0].encoded(address))
        assert await told.get() == 200
        link.close()
        assert await told.get() == 0


class ZooKeeper(asyncio.Protocol):
    """A session, then a reply to every packet, by ``answer``: the packet's kind → error."""

    answer: ClassVar[Callable[[int], int]] = staticmethod(lambda kind: 0)
    kinds: ClassVar[list[int]] = []

    def connection_made(self, transport: Any) -> None:
        self.transport, self.buffer, self.connected = transport, b"", False

    def data_received(self, data: bytes) -> None:
        self.buffer += data
        while len(self.buffer) >= 4 and len(self.buffer) >= 4 + (length := struct.unpack_from(">i", self.buffer)[0]):
            packet, self.buffer = self.buffer[4 : 4 + length], self.buffer[4 + length :]
            if not self.connected:
                self.connected = True
                self.transport.write(struct.pack(">i", 36) + b"\0" * 36)
                continue
            (kind,) = struct.unpack_from(">i", packet, 4)
            ZooKeeper.kinds.append(kind)
            self.transport.write(struct.pack(">iiqi", 16, 1, 5, ZooKeeper.answer(kind)))


async def zookeeper(answer: Callable[[int], int]) -> tuple[asyncio.Server, str]:
    ZooKeeper.answer, ZooKeeper.kinds = staticmethod(answer), []
    server = await asyncio.get_running_loop().create_server(ZooKeeper, "127.0.0.1", 0)
    host, port = server.sockets[0].getsockname()
    return server, f"{host}:{port}"


def read_load() -> Traffic:
    cell = Cell(operation="get", target="leader", connections=4, level=LINEARIZABLE, keys=10)
    return generate(cell, ZooKeeperDialect(), random.Random(1))


@pytest.mark.slow
@pytest.mark.asyncio
async def test_a_closed_loop_counts_zookeeper_sync_and_read_as_one_operation() -> None:
    server, address = await zookeeper(lambda kind: 0)
    async with server:
        counted = await closed_loop.load(ZooKeeperWire, [address, address], 12, 4, read_load(), 0.2)
    syncs, reads = ZooKeeper.kinds.count(9), ZooKeeper.kinds.count(4)
    assert counted.failed == 0
    assert counted.completed + 4 == syncs == reads >= 16, "the first of each session is not timed"
    assert counted.replies == 4 + syncs + reads
    assert sum(counted.latencies.values()) == counted.completed


@pytest.mark.asyncio
async def test_zookeeper_errors_count_as_failures_except_node_exists() -> None:
    server, address = await zookeeper(lambda kind: {4: -101, 1: -110}[kind])
    load = Traffic((ZooKeeperDialect().get("k", "none"), ZooKeeperDialect().set("new", "v")), (0, 1, 1, 0, 1))
    async with server:
        counted = await closed_loop.load(ZooKeeperWire, [address], 2, 2, load, 10.0, once=True)
    assert (counted.completed, counted.failed) == (3, 2)


@pytest.mark.asyncio
async def test_a_server_that_closes_the_connection_causes_failures_not_a_hang() -> None:
    class HangUp(ZooKeeper):
        has_answered = False

        def data_received(self, data: bytes) -> None:
            if self.has_answered:
                self.transport.close()
            else:
                super().data_received(data)
                self.has_answered = True

    ZooKeeper.answer = staticmethod(lambda kind: 0)
    server = await asyncio.get_running_loop().create_server(HangUp, "127.0.0.1", 0)
    host, port = server.sockets[0].getsockname()
    async with server:
        counted = await closed_loop.load(ZooKeeperWire, [f"{host}:{port}"], 2, 2, read_load(), 5.0)
    assert (counted.completed, counted.failed) == (0, 2)


@pytest.mark.slow
@pytest.mark.asyncio
async def test_a_closed_loop_keeps_its_request_window_full_and_never_exceeds_it() -> None:
    """The server answers one request only while it holds a whole window, so a generator of bursts would stand still."""
    held: list[int] = []

    class Reluctant(asyncio.Protocol):
        def connection_made(self, transport: Any) -> None:
            self.transport, self.waiting = transport, 0

        def data_received(self, data: bytes) -> None:
            self.waiting += data.count(b"POST ")
            held.append(self.waiting)
            if len(held) == 1 or self.waiting == 8:
                self.waiting -= 1
                self.transport.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
            if len(held) == 21:
                self.transport.close()

    server = await asyncio.get_running_loop().create_server(Reluctant, "127.0.0.1", 0)
    host, port = server.sockets[0].getsockname()
    async with server:
        counted = await closed_loop.load(Http1Wire, [f"{host}:{port}"], 8, 1, http_load(), 60.0)
    assert held == [1, *[8] * 20]
    assert (counted.completed, counted.replies, counted.failed) == (20, 21, 8)


@pytest.mark.parametrize(("connections", "parts"), [(1, 3), (64, 3), (256, 7), (2, 5)])
def test_connections_are_divided_evenly(connections: int, parts: int) -> None:
    shares = divided(connections, parts)
    assert (sum(shares), len(shares)) == (connections, parts)
    assert max(shares) - min(shares) <= 1
