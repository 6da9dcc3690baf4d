"""Many readers of one large value share one copy of it, and an idle connection holds none."""

import asyncio
import socket
import tracemalloc
from contextlib import asynccontextmanager
from unittest import mock

import pytest

from dkv.api import server
from dkv.api.plans import WatchPlan
from dkv.api.watch_stream import Caller, Stream
from tests.dkv.api.raw_requests import request
from tests.dkv.api.watching import Watched
from tests.pki import Pki
from tests.waiting import until

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]

READERS = 20
VALUE_BYTES = 1_000_000


@pytest.fixture
def pki(tmp_path):
    return Pki(tmp_path)


@pytest.fixture
def traced():
    yield tracemalloc
    tracemalloc.stop()


@asynccontextmanager
async def connected(edge, tls, count=READERS):
    """Blocking sockets with small buffers, which read nothing by themselves."""
    sockets = []
    try:
        for _ in range(count):
            sock = socket.socket()
            sock.settimeout(60)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * 1024)
            sockets.append(tls.wrap_socket(sock, server_hostname="127.0.0.1") if tls else sock)
            await asyncio.to_thread(sockets[-1].connect, ("127.0.0.1", edge.port))
        yield sockets
    finally:
        for sock in sockets:
            sock.close()


async def read_until(sock, end):
    def read():
        data = bytearray()
        while end not in data and (more := sock.recv(1 << 20)):
            data += more
        return data

    return await asyncio.to_thread(read)


def waits_of(edge):
    return sum(len(group.waits["k"]) for group in edge.server._waits._groups.values())


@pytest.mark.parametrize("has_tls", [True, False], ids=["tls", "plain"])
@pytest.mark.parametrize("kind", ["wait", "watch"])
async def test_slow_readers_of_the_same_change_share_one_copy_of_its_value(
    start_edge, inside, pki, traced, kind, has_tls
):
    watched = Watched(inside)
    await watched.set("k", value="x" * VALUE_BYTES)
    targets = {"wait": f"/v1/wait/k?revision={inside.replica.last_index}&timeout=600", "watch": "/v1/watch?key=k"}
    tls = pki.trusting() if has_tls else None
    async with start_edge(watched, certificates=pki.of("n1")) as edge, connected(edge, tls) as readers:
        traced.start()
        for reader in readers:
            reader.sendall(request("GET", targets[kind]))
        await until(lambda: waits_of(edge) + len(edge.server._watches.streams) == READERS)
        await watched.set("k", value="~" * VALUE_BYTES)
        await until(lambda: len(edge.server._unsent._by_transport) == READERS)
        assert traced.get_traced_memory()[1] < READERS * VALUE_BYTES
        traced.stop()
        assert edge.server.replies_bytes() == pytest.approx(VALUE_BYTES, abs=100)
        for reader in readers[1:]:
            assert (await read_until(reader, b'~"')).count(b"~") == VALUE_BYTES
        readers[0].close()
        await until(lambda: not edge.server.replies_bytes())


async def test_two_large_replies_that_differ_only_in_the_middle_both_arrive_intact(start_edge, inside, pki):
    values = {key: f"{'x' * 450_000}{key}{'x' * 450_000}" for key in "ab"}
    watched = Watched(inside)
    async with start_edge(watched, certificates=pki.of("n1")) as edge, connected(edge, pki.trusting(), 2) as readers:
        for reader, key in zip(readers, values, strict=True):
            await watched.set(key, value=values[key])
            reader.sendall(request("GET", f"/v1/kv/{key}?raw", b"", "Connection: close"))
        await until(lambda: edge.server.replies_bytes() == 2 * 900_001)
        for reader, value in zip(readers, values.values(), strict=True):
            assert (await read_until(reader, b"the end")).partition(b"\r\n\r\n")[2] == value.encode()


async def test_a_draining_node_finishes_sending_a_large_event_before_it_ends_the_watch(start_edge, inside, pki):
    watched = Watched(inside)
    async with start_edge(watched, certificates=pki.of("n1")) as edge, connected(edge, pki.trusting(), 1) as [reader]:
        reader.sendall(request("GET", "/v1/watch", version="1.0"))
        await read_until(reader, b"retry:")
        await watched.set("k", value="~" * VALUE_BYTES)
        await until(edge.server.replies_bytes)
        edge.server.drain()
        event, _, end = (await read_until(reader, b"never")).partition(b"event: end")
        assert (event.count(b"~"), b"SHUTTING_DOWN" in end) == (VALUE_BYTES, True)


async def test_an_idle_connection_keeps_no_reply_body_in_memory(start_edge, traced):
    async with start_edge() as edge, connected(edge, None) as readers:
        await edge.ask("PUT", "/v1/kv/k", "~" * VALUE_BYTES)
        traced.start()
        for reader in readers:
            reader.sendall(request("GET", "/v1/kv/k"))
            await read_until(reader, b'~"')
        await until(lambda: not edge.server.replies_bytes())
        assert traced.get_traced_memory()[0] < READERS * VALUE_BYTES / 4


@pytest.mark.parametrize(("is_patient", "looks"), [(True, 4), (False, 2)])
async def test_the_write_timeout_restarts_while_the_client_keeps_reading(is_patient, looks):
    lost = asyncio.Event()
    transport = mock.Mock(abort=lost.set)
    transport.get_write_buffer_size.side_effect = [900_000, 600_000, 300_000, 299_000]
    await server._wait_until_read(mock.Mock(**{"writer.drain": lost.wait}), transport, 0.001, is_patient=is_patient)
    assert transport.get_write_buffer_size.call_count == looks


async def test_a_watcher_that_reads_part_of_its_event_counts_as_making_progress():
    transport = mock.Mock(**{"get_write_buffer_size.side_effect": [900_000, 600_000, 599_000]})
    stream = Stream(None, transport, WatchPlan("", "", False), Caller({}, True))
    stream.pause_writing()
    assert [stream.has_read(), stream.has_read()] == [True, False]


@pytest.mark.plain
async def test_a_watcher_that_has_stopped_reading_is_cut_off_and_its_event_is_freed(start_edge, inside, monkeypatch):
    monkeypatch.setattr("dkv.watch.watchers.STUCK_BEATS", 0)
    watched = Watched(inside)
    async with start_edge(watched) as edge, connected(edge, None, 1) as [reader]:
        reader.sendall(request("GET", "/v1/watch", version="1.0"))
        await read_until(reader, b"retry:")
        assert len(edge.server._watches.streams) == 1
        await watched.set("k", value="~" * VALUE_BYTES)
        await until(lambda: not len(edge.server._watches.streams) and not edge.server.replies_bytes())
        assert (await read_until(reader, b"never")).count(b"~") < VALUE_BYTES
