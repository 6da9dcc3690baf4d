"""A watch's ``trouble`` when its program reads only now and then."""

import asyncio
import signal
import socket
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress

import pytest

from dkv.client import AsyncClient, Client
from dkv.client.watches.watch_sync import Watch

pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")
"""The alarm can strike between the creation of a socket and its assignment. The collector then closes the socket."""

HEARTBEAT_S = 15
HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nX-DKV-Heartbeat: %d\r\n\r\nid: t0\n\n" % HEARTBEAT_S
HEARTBEAT = b":\n\n"
LATE_S = 0.2
POLL_S = 0.002
PATIENCE_S = 30
POLLS_MAX = 300

Node = tuple[str, Future[socket.socket]]


class Interruption(Exception):
    pass


@pytest.fixture
def node(monkeypatch) -> Iterator[Node]:
    """The address of a node that accepts one watch, and the node's end of that connection."""
    monkeypatch.setattr("dkv.client.watches.watching.HEARTBEATS_LATE", LATE_S / HEARTBEAT_S)

    def accept() -> socket.socket:
        connection, _ = server.accept()
        connection.recv(65536)
        connection.sendall(HEAD)
        return connection

    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as pool:
        server.settimeout(PATIENCE_S)
        accepted = pool.submit(accept)
        yield f"127.0.0.1:{server.getsockname()[1]}", accepted
        accepted.result().close()


def poll(watch: Watch) -> None:
    def interrupt(*_: object) -> None:
        raise Interruption

    handler = signal.signal(signal.SIGALRM, interrupt)
    timer = signal.getitimer(signal.ITIMER_REAL)
    try:
        with suppress(Interruption):
            signal.setitimer(signal.ITIMER_REAL, POLL_S)
            next(watch)
    finally:
        signal.signal(signal.SIGALRM, handler)
        signal.setitimer(signal.ITIMER_REAL, *timer)


def test_a_watch_does_not_report_the_node_as_silent_while_the_program_is_not_reading(node: Node) -> None:
    address, accepted = node
    with Client(address, PATIENCE_S) as client, client.watch() as watch:
        poll(watch)
        before = watch.trouble  # A stalled machine may have made the heartbeat late already.
        accepted.result().sendall(HEARTBEAT)
        time.sleep(2 * LATE_S)
        assert watch.trouble is before


def poll_until_trouble(watch) -> None:
    for _ in range(POLLS_MAX):
        poll(watch)
        if watch.trouble is not None:
            break
        time.sleep(LATE_S / 4)


def test_a_watch_polled_with_short_timeouts_reports_a_silent_node(node: Node) -> None:
    with Client(node[0], PATIENCE_S) as client, client.watch() as watch:
        poll_until_trouble(watch)
        assert "has sent nothing" in str(watch.trouble)


def test_a_watch_polled_with_short_timeouts_reports_a_problem_if_it_cannot_reconnect(node: Node) -> None:
    address, accepted = node
    with Client(address, PATIENCE_S) as client, client.watch() as watch:
        accepted.result().close()  # The node accepts no other connection.
        poll_until_trouble(watch)
        assert "has sent nothing" in str(watch.trouble)


@pytest.mark.asyncio
async def test_a_blocked_event_loop_is_not_reported_as_node_silence(node: Node) -> None:
    address, accepted = node
    async with AsyncClient(address, PATIENCE_S) as client, client.watch() as watch:
        with suppress(TimeoutError):
            await asyncio.wait_for(anext(watch), POLL_S)
        before = watch.trouble  # A stalled machine may have made the heartbeat late already.
        accepted.result().sendall(HEARTBEAT)
        time.sleep(2 * LATE_S)  # noqa: ASYNC251 - it is meant to block
        for _ in range(10):
            assert watch.trouble in (None, before)
            await asyncio.sleep(0)


@pytest.mark.asyncio
async def test_an_async_watch_polled_with_short_timeouts_reports_a_silent_node(node: Node) -> None:
    async with AsyncClient(node[0], PATIENCE_S) as client, client.watch() as watch:
        for _ in range(POLLS_MAX):
            with suppress(TimeoutError):
                await asyncio.wait_for(anext(watch), POLL_S)
            if watch.trouble is not None:
                break
            time.sleep(LATE_S / 4)  # noqa: ASYNC251 - it is meant to block
        assert "has sent nothing" in str(watch.trouble)
