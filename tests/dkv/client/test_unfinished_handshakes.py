"""A TLS handshake that an attempt gives up is continued by the next attempt, in both clients."""

import asyncio
import os
import socket
import ssl
import threading
import time
from contextlib import suppress
from types import SimpleNamespace

import pytest
import uvloop

from dkv.client import AsyncClient, Client, Retry
from dkv.client.requests.protocol import Reply, Request
from dkv.client.requests.steps import TIMED_OUT, Failed, Failure, Send
from dkv.client.transport import pool_aio, pool_sync, unfinished
from tests.dkv.client.conftest import Answer, read_request
from tests.pki import Pki

SHORT_S, LONG_S = 0.05, 30.0
GAVE_UP = Failed(Failure.NOT_SENT, TIMED_OUT)
STREAM = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\nid: first\n\n"


class SlowNode:
    """A TLS server that serves only the connections that it is told to. It answers with the connection's number."""

    def __init__(self, pki):
        self._context = pki.of("n1").contexts.serving
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._listener.settimeout(LONG_S)
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._accepted, self._threads = [], []

    def connection(self, number):
        while len(self._accepted) <= number:
            self._accepted.append(self._listener.accept()[0])
        return self._accepted[number]

    def dials(self):
        self._listener.setblocking(False)
        with suppress(BlockingIOError):
            self.connection(1000)
        self._listener.settimeout(LONG_S)
        return len(self._accepted)

    def serve(self, number, after_s=0.0):
        self._threads.append(threading.Timer(after_s, self._serve, (number,)))
        self._threads[-1].start()

    def serve_all(self):
        """Serve the connections that have come, and give them time to answer while the caller stands still."""
        for number in range(len(self._threads), self.dials()):
            self.serve(number)
        time.sleep(0.004)

    def _serve(self, number):
        with suppress(OSError), self._context.wrap_socket(self.connection(number), server_side=True) as sock:
            sock.settimeout(LONG_S)
            with sock.makefile("rb") as stream:
                while (request := read_request(stream)) is not None:
                    sock.sendall(STREAM if "watch" in request.path else Answer(body=number).encode())

    def is_closed(self, number):
        """Wait until the client has closed that connection."""
        sock = self.connection(number)
        sock.settimeout(LONG_S)
        while sock.recv(4096):
            pass
        return True

    def close(self):
        for thread in self._threads:
            thread.join(LONG_S)
        for sock in (self._listener, *self._accepted):
            sock.close()


class Caller:
    """Either pool. ``ask`` returns the number of the connection that has served a request, or the failure."""

    def __init__(self, kind, node, tls, monkeypatch):
        self.is_direct, self._node, self._monkeypatch = True, node, monkeypatch
        self._runner = None if kind is None else asyncio.Runner(loop_factory=kind)
        if self._runner is None:
            self.pool = pool_sync.Pool(threading.RLock())
            self.pool.tls, self.pool.unfinished.is_direct = tls, lambda: self.is_direct
        else:
            self.pool = self._runner.run(self._make_pool(tls))

    async def _make_pool(self, tls):
        return pool_aio.Pool(tls, lambda found: socket.socket(*found[:3]), lambda: self.is_direct)

    def _result(self, call):
        return call if self._runner is None else self._runner.run(call)

    def ask(self, connect_s):
        self._monkeypatch.setattr("dkv.client.requests.steps.CONNECT_TIMEOUT_S", connect_s)
        outcome = self._result(self.pool.exchange(Send(self._node.address, Request("GET", "/"), LONG_S)))
        return int(outcome.body) if isinstance(outcome, Reply) else outcome

    def rest(self):
        if self._runner is not None:
            self._runner.run(asyncio.sleep(SHORT_S))

    def close(self):
        self._result(self.pool.close())
        if self._runner is not None:
            assert not asyncio.all_tasks(self._runner.get_loop())
            self._runner.close()
            self._runner = None
            self.pool = pool_sync.Pool(threading.RLock())


@pytest.fixture
def pki(tmp_path):
    return Pki(tmp_path)


@pytest.fixture
def slow(pki):
    node = SlowNode(pki)
    yield node
    node.close()


@pytest.fixture(params=[None, asyncio.new_event_loop, uvloop.new_event_loop], ids=["blocking", "asyncio", "uvloop"])
def caller(request, slow, pki, monkeypatch):
    monkeypatch.setattr(unfinished, "ALONE_S", 600)
    made = Caller(request.param, slow, pki.trusting(), monkeypatch)
    yield made
    made.close()


@pytest.mark.parametrize("rests", [False, True], ids=["answered in an attempt", "answered between two"])
def test_attempts_at_a_slow_node_make_one_handshake_together(slow, caller, rests):
    assert [caller.ask(SHORT_S) for _ in range(3)] == [GAVE_UP] * 3
    slow.serve(0, 0.0 if rests else SHORT_S)
    if rests:
        caller.rest()
    assert (caller.ask(LONG_S), slow.dials()) == (0, 1)


def test_behind_a_load_balancer_a_handshake_with_a_frozen_node_delays_no_later_attempt(slow, caller):
    caller.is_direct = False
    assert caller.ask(SHORT_S) == GAVE_UP
    slow.serve(1)
    assert caller.ask(LONG_S) == 1
    assert slow.is_closed(0)


def test_behind_a_load_balancer_the_oldest_handshake_keeps_its_place_and_later_ones_are_closed(slow, caller):
    caller.is_direct = False
    assert [caller.ask(SHORT_S) for _ in range(3)] == [GAVE_UP] * 3
    caller.rest()
    assert slow.is_closed(1)
    assert slow.is_closed(2)
    slow.serve(0, SHORT_S)
    assert caller.ask(LONG_S) == 0


@pytest.mark.parametrize(("age_s", "alone_s"), [(2, 1), (unfinished.KEPT_S, 600)])
def test_a_handshake_that_stays_silent_is_replaced(slow, caller, monkeypatch, age_s, alone_s):
    assert caller.ask(SHORT_S) == GAVE_UP
    later = time.monotonic() + age_s
    monkeypatch.setattr(unfinished, "ALONE_S", alone_s)
    monkeypatch.setattr(unfinished, "time", SimpleNamespace(monotonic=lambda: later))
    slow.serve(1)
    assert caller.ask(LONG_S) == 1
    assert slow.is_closed(0)


def test_a_kept_handshake_that_the_node_has_closed_fails_no_attempt(slow, caller):
    assert caller.ask(SHORT_S) == GAVE_UP
    slow.connection(0).close()
    caller.rest()
    slow.serve(1)
    assert caller.ask(LONG_S) == 1


def test_closing_a_client_closes_its_kept_handshakes(slow, caller):
    assert caller.ask(SHORT_S) == GAVE_UP
    caller.close()
    assert slow.is_closed(0)


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
@pytest.mark.slow
def test_closing_an_async_client_at_any_step_of_a_handshake_reports_no_error(slow, pki, new_loop):
    async def close_after(steps):
        async with AsyncClient(slow.address, LONG_S, retry=Retry(1), ca=pki.trusting()) as client:
            call = asyncio.create_task(client.get("k"))
            for _ in range(steps):
                await asyncio.sleep(0)
                slow.serve_all()
            was_done = call.done()
            call.cancel()
        await asyncio.gather(call, return_exceptions=True)
        return was_done

    errors = []
    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.get_loop().set_exception_handler(lambda _, context: errors.append(context))
        assert any(runner.run(close_after(steps)) for steps in range(200)), "no call has got beyond its handshake"
        runner.run(asyncio.sleep(SHORT_S))
    assert errors == []


def test_a_continued_handshake_still_verifies_the_certificate(slow, caller, tmp_path):
    assert caller.ask(SHORT_S) == GAVE_UP
    (tmp_path / "other").mkdir()
    slow._context = Pki(tmp_path / "other").of("n1").contexts.serving
    slow.serve(0, 4 * SHORT_S)
    assert "certificate" in caller.ask(LONG_S).reason


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_does_not_continue_its_parents_handshake(slow, pki, monkeypatch):
    caller = Caller(None, slow, pki.trusting(), monkeypatch)
    assert caller.ask(SHORT_S) == GAVE_UP
    if (pid := os.fork()) == 0:  # No hook tells this pool of the fork, as under uWSGI.
        try:
            caller.ask(SHORT_S)
        finally:
            os._exit(0)
    os.waitpid(pid, 0)
    assert slow.dials() == 2
    slow.serve(0)
    assert caller.ask(LONG_S) == 0
    caller.close()


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_a_watch_continues_its_handshake(slow, pki, monkeypatch, kind):
    for module in ("watches.watch_sync", "transport.stream_aio"):
        monkeypatch.setattr(f"dkv.client.{module}.CONNECT_TIMEOUT_S", SHORT_S)
    monkeypatch.setattr(unfinished, "ALONE_S", 600)
    client = kind(slow.address, LONG_S, ca=pki.trusting())
    client._session.nodes.is_direct = True
    slow.serve(0, 6 * SHORT_S)

    async def watch():
        async with client, client.watch("k"):
            pass

    if kind is Client:
        with client, client.watch("k"):
            pass
    else:
        asyncio.run(watch())
    assert slow.dials() == 1


def test_a_connection_that_was_made_too_late_for_its_request_serves_the_next_one(slow, pki, monkeypatch):
    monkeypatch.setattr("dkv.client.requests.steps.CONNECT_TIMEOUT_S", LONG_S)
    pool = pool_sync.Pool(threading.RLock())
    pool.tls = pki.trusting()
    exchanges = []
    pool.begin(Send(slow.address, Request("PUT", "/"), LONG_S, wake_s=1.0, cluster="c"), exchanges)
    slow.connection(0)
    pool.abandon(exchanges)
    slow.serve(0)
    for thread in threading.enumerate():
        if thread.name == "dkv-send":
            thread.join(LONG_S)
    assert pool.exchange(Send(slow.address, Request("GET", "/"), LONG_S)).body == b"0"
    pool.close()


def test_the_number_of_kept_handshakes_is_limited(slow):
    store = unfinished.Unfinished(kept_max=2)
    for _ in range(3):  # No attempt continues a handshake that another TLS context has begun.
        with pytest.raises(TimeoutError):
            pool_sync.dial(slow.address, SHORT_S, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), None, store)
    assert slow.is_closed(2)
    store.close()
