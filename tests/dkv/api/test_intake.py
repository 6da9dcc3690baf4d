"""A burst of uploads is read over many passes of the event loop, and small requests pass it."""

import asyncio
import socket
from contextlib import ExitStack
from itertools import pairwise
from unittest import mock

import pytest

from dkv.api.admission import intake
from dkv.runtime.clock import MonotonicClock
from tests.pki import Pki

pytestmark = pytest.mark.asyncio
UPLOAD = b"PUT /v1/kv/k?raw HTTP/1.1\r\nHost: localhost\r\nContent-Length: 20000\r\n\r\n" + b"x" * 20_000
SENDERS = 40


@pytest.fixture(autouse=True)
def short_passes(monkeypatch):
    monkeypatch.setattr(intake, "READING_S", 0.0)
    monkeypatch.setattr(intake, "READS_MIN", 2)
    monkeypatch.setattr(intake, "RELEASES_PER_PASS", 1)


async def test_a_burst_of_uploads_is_read_gradually_so_that_a_health_check_is_answered_first(start_edge, monkeypatch):
    loop = asyncio.get_running_loop()
    probe = b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n"
    reads = mock.create_autospec(intake.Intake._note_large_read, side_effect=intake.Intake._note_large_read)
    monkeypatch.setattr(intake.Intake, "_note_large_read", reads)
    async with start_edge() as edge:
        with ExitStack() as stack:
            address = ("127.0.0.1", edge.port)
            prober, *senders = [stack.enter_context(socket.create_connection(address)) for _ in range(1 + SENDERS)]
            for each in (prober, *senders):
                each.setblocking(False)
                each.sendall(b"GET /v1/kv/k HTTP/1.1\r\nHost: localhost\r\n\r\n")
                await loop.sock_recv(each, 4096)
            for each in senders:
                each.sendall(UPLOAD)
            prober.sendall(probe)
            assert (await loop.sock_recv(prober, 4096)).startswith(b"HTTP/1.1 200")
            counts = [reads.call_count]
            assert 0 < counts[0] < SENDERS / 2
            for _ in range(SENDERS):
                await asyncio.sleep(0)
                counts.append(reads.call_count)
            assert max(later - earlier for earlier, later in pairwise(counts)) <= 2
            for each in senders:
                assert (await loop.sock_recv(each, 4096)).startswith(b"HTTP/1.1 200")
    assert len(edge.store.writes) == SENDERS


@pytest.fixture
def few_small_reads(monkeypatch):
    monkeypatch.setattr(intake, "SMALL_READING_S", 0.0)
    monkeypatch.setattr(intake, "SMALL_READS_UNTIMED", 1)
    monkeypatch.setattr(intake, "SMALL_READS_MIN", 4)
    monkeypatch.setattr(intake, "SMALL_RELEASES_PER_PASS", 2)


@pytest.mark.parametrize("path", [b"/v1/kv/k", b"/hashkv"])
async def test_a_burst_of_small_requests_is_read_over_many_event_loop_passes(
    path, start_edge, few_small_reads, monkeypatch
):
    loop = asyncio.get_running_loop()
    request = b"GET %s HTTP/1.1\r\nHost: localhost\r\n\r\n" % path
    reads = mock.create_autospec(intake.Intake.note_read, side_effect=intake.Intake.note_read)
    monkeypatch.setattr(intake.Intake, "note_read", reads)
    async with start_edge() as edge:
        with ExitStack() as stack:
            senders = [stack.enter_context(socket.create_connection(("127.0.0.1", edge.port))) for _ in range(SENDERS)]
            for each in senders:
                each.setblocking(False)
                each.sendall(request)
                status = (await loop.sock_recv(each, 4096))[:12]
            for each in senders:
                each.sendall(request)
            counts = [reads.call_count]
            for _ in range(SENDERS):
                await asyncio.sleep(0)
                counts.append(reads.call_count)
            assert 0 < max(later - earlier for earlier, later in pairwise(counts)) <= 4
            for each in senders:
                assert (await loop.sock_recv(each, 4096)).startswith(status)


async def test_a_resumed_connection_is_not_paused_again_in_the_same_event_loop_iteration(few_small_reads, monkeypatch):
    monkeypatch.setattr(intake, "unread_bytes", lambda transport: 100)
    transports = [mock.Mock(is_closing=lambda: False) for _ in range(6)]
    gate = intake.Intake(MonotonicClock(), lambda: transports)
    for free in ([], [0, 1], [2, 3], [4, 5]):
        for _ in range(4):
            gate.note_read(100)
        assert [number for number, transport in enumerate(transports) if not gate.holds(transport)] == free
        await asyncio.sleep(0)


@pytest.mark.parametrize(("size_bytes", "released"), [(100, 2), (15_000, 1)])
async def test_only_a_limited_number_of_paused_connections_resume_per_event_loop_iteration(
    size_bytes, released, few_small_reads, monkeypatch
):
    monkeypatch.setattr(intake, "unread_bytes", lambda transport: size_bytes)
    monkeypatch.setattr(intake, "SMALL_BYTES_PER_PASS", intake.LARGE_BYTES)
    transports = [mock.Mock(is_closing=lambda: False) for _ in range(6)]
    gate = intake.Intake(MonotonicClock(), lambda: transports)
    for _ in range(4):
        gate.note_read(size_bytes)
    await asyncio.sleep(0)
    assert sum(not gate.holds(transport) for transport in transports) == released


async def test_tls_uploads_arrive_complete_even_if_the_node_pauses_reading_them(start_edge, tmp_path, monkeypatch):
    waiting = mock.Mock(side_effect=intake.unread_bytes)
    monkeypatch.setattr(intake, "unread_bytes", waiting)
    pki = Pki(tmp_path)
    context = pki.trusting()
    values = [str(digit) * size for digit in range(4) for size in (100_000, 600_000)]

    async def upload(value):
        url = f"https://{edge.rest}/v1/kv/k"
        async with edge.session.put(url, json=value, ssl=context, headers={"X-DKV-Timeout": "60"}) as reply:
            assert reply.status == 200

    async with start_edge(certificates=pki.of("n1")) as edge:
        await asyncio.gather(*map(upload, values))
    assert waiting.called
    assert sorted(command.value for (command,) in edge.store.writes) == values


@pytest.mark.parametrize("meanwhile", ["nothing", "closed", "paused"])
async def test_a_throttled_connection_resumes_reading_unless_it_was_closed_or_paused_for_another_reason(
    meanwhile, monkeypatch
):
    monkeypatch.setattr(intake, "unread_bytes", lambda transport: intake.LARGE_BYTES)
    transport = mock.Mock(is_closing=lambda: False)
    gate = intake.Intake(MonotonicClock(), lambda: [transport])
    for _ in range(2):
        gate.note_read(intake.LARGE_BYTES)
    assert gate.holds(transport)
    transport.is_closing = lambda: meanwhile == "closed"
    transport.get_protocol().is_reading_paused = meanwhile == "paused"
    await asyncio.sleep(0)
    assert not gate.holds(transport)
    assert transport.resume_reading.called == (meanwhile == "nothing")


async def test_partly_read_requests_and_the_newest_request_are_resumed_first_during_a_burst(monkeypatch):
    monkeypatch.setattr(intake, "unread_bytes", lambda transport: intake.LARGE_BYTES)
    transports = [mock.Mock(is_closing=lambda: False) for _ in range(9)]
    for number, transport in enumerate(transports):
        transport.get_protocol().has_begun = number == 5
    gate = intake.Intake(MonotonicClock(), lambda: transports)
    for _ in range(2):
        gate.note_read(intake.LARGE_BYTES)
    await asyncio.sleep(0)
    assert [number for number, transport in enumerate(transports) if not gate.holds(transport)] == [0, 5, 8]


async def test_a_connection_is_not_closed_as_idle_while_the_node_has_paused_reading_from_it(start_edge):
    async with start_edge() as edge:
        await edge.ask("GET", "/hashkv")
        [connection] = edge.server._server.connections
        for is_held in (True, False):
            edge.server._intake.holds = lambda transport, is_held=is_held: is_held
            connection._keepalive_handle.cancel()
            connection._next_keepalive_close_time = 0.0
            connection._process_keepalive()
            assert connection.connected == is_held
