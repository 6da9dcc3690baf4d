"""A watch's core: what a stream says, byte by byte; where it goes when something breaks, and when it gives up."""

import asyncio
import json
import math
import random
import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress

import pytest

from dkv.client import AsyncClient, Client, ClusterReplaced, Compacted, Retry, Unreachable
from dkv.client.kernel.nodes import Nodes
from dkv.client.requests.protocol import Reply
from dkv.client.requests.steps import Raise, Wait
from dkv.client.transport.dialling import dial
from dkv.client.watches.watching import (
    AWAY_S,
    BLOCK_BYTES_MAX,
    BRIEF_ATTEMPT_S,
    REPLACED_S,
    SILENCE_S,
    WELL_S,
    BrokenStream,
    Connect,
    StreamReader,
    WatchEvent,
    Watching,
)
from dkv.errors import BadArgument, BadRequest, DkvError, WrongCluster
from tests.dkv.client.conftest import Answer, ScriptedNode
from tests.pki import Pki
from tests.waiting import until

STREAM = (
    b"retry: 500\n: alive\nid: t0\n\n"
    b'id: t1\ndata: {"kind":"set","key":"a","revision":4,"val":"x\\ny"}\n\n'
    b": alive\nid: t2\n\n"
    b'id: t3\ndata: {"kind":"set","key":"b","revision":5,"val":"AAE=","encoding":"base64","type":"bytes"}\n\n'
    b'id: t4\ndata: {"kind":"delete","key":"a","revision":6}\n\n'
    b'event: end\ndata: {"error":"bye","code":"SHUTTING_DOWN"}\n\n'
)
TOLD = [
    ("t0", None),
    ("t1", WatchEvent("set", "a", "x\ny", 4, "t1")),
    ("t2", None),
    ("t3", WatchEvent("set", "b", b"\0\1", 5, "t3")),
    ("t4", WatchEvent("delete", "a", None, 6, "t4")),
]


@pytest.mark.parametrize("size", [1, 7, 64, 1000])
def test_an_event_stream_parses_the_same_however_it_is_split(size: int) -> None:
    reader = StreamReader()
    told = [each for start in range(0, len(STREAM), size) for each in reader.feed(STREAM[start : start + size])]
    assert told == TOLD
    assert reader.end == "bye"


@pytest.mark.parametrize("data", [b"id: t\ndata: no JSON\n\n", b'id: t\ndata: {"key":"a"}\n\n', b"x" * 9])
def test_a_malformed_or_oversized_event_raises_broken_stream(data: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dkv.client.watches.watching.BLOCK_BYTES_MAX", 8)
    assert BLOCK_BYTES_MAX > 1024 * 1024 * 6
    with pytest.raises(BrokenStream):
        StreamReader().feed(data)


def watching(*nodes: str, token: str | None = None) -> Watching:
    known = Nodes(nodes or ("a:1", "b:2"), random.Random(1))
    return Watching("k", token, known, Retry(), random.Random(1), now=0.0, first_s=5.0)


def refusal(status: int, code: str, *, retryable: bool = False, **headers: str) -> Reply:
    body = {"error": "no", "code": code, "retryable": retryable, "outcome": "not_applied", "oldest": "t9"}
    return Reply(status, headers, json.dumps(body).encode())


def test_a_broken_watch_resumes_from_its_token_at_another_node() -> None:
    watch = watching()
    first = watch.next_step(0.0)
    assert isinstance(first, Connect)
    assert first.path == "/v1/watch?prefix=k"
    watch.opened(0.1)
    watch.token = "t1"
    watch.broke("cut", 60.0)
    second = watch.next_step(60.0)
    assert isinstance(second, Connect), "after a stream that lived it asks at once"
    assert second.path == "/v1/watch?prefix=k&from=t1"
    assert second.node != first.node


def test_a_watch_pauses_before_reconnecting_if_its_stream_ended_immediately() -> None:
    watch = watching()
    watch.next_step(0.0)
    watch.opened(0.1)
    watch.broke("cut", 0.2)
    assert isinstance(watch.next_step(0.2), Wait)
    assert isinstance(watch.next_step(0.3), Connect)


def test_a_watch_follows_a_redirect_to_a_node_that_still_has_the_old_changes() -> None:
    watch = watching()
    watch.next_step(0.0)
    assert watch.refused(refusal(307, "HISTORY_ELSEWHERE", retryable=True, location="http://c:3/v1/watch"), 0.1) is None
    step = watch.next_step(0.1)
    assert isinstance(step, Connect)
    assert step.node == "c:3"


def test_a_watch_from_a_compacted_position_raises_an_error_with_the_oldest_available_position() -> None:
    watch = watching()
    watch.next_step(0.0)
    error = watch.refused(refusal(410, "COMPACTED"), 0.1)
    assert isinstance(error, Compacted)
    assert error.details["oldest"] == "t9"


def test_a_watch_raises_unreachable_after_retrying_for_a_limited_time() -> None:
    """First after the client's own patience, later after minutes."""
    watch, now, steps = watching(), 0.0, 0
    watch.next_step(now)
    watch.opened(now)
    for patience_s in (AWAY_S,):
        watch.broke("cut", now := now + 10.0)
        began = now
        while not isinstance(step := watch.next_step(now), Raise):
            steps += 1
            if isinstance(step, Wait):
                now += step.seconds
            else:
                watch.broke("refused", now := now + 0.01)
        assert isinstance(step.error, Unreachable)
        assert patience_s <= now - began < patience_s + 5.0
    assert steps < 2000, "with pauses between"


def test_a_watch_goes_to_the_node_that_it_was_sent_to_but_leaves_it_soon_if_it_hangs() -> None:
    watch = watching("a:1", "b:2", "c:3", token="t0")
    first = watch.next_step(0.0)
    advised = min({"a:1", "b:2", "c:3"} - {first.node})
    watch.opened(0.0)
    watch.broke("it stops", 60.0, next_node=advised)
    second = watch.next_step(60.0)
    assert (second.node, second.timeout_s) == (advised, BRIEF_ATTEMPT_S)
    watch.broke("TimeoutError", 60.0 + BRIEF_ATTEMPT_S)
    assert isinstance(watch.next_step(60.0 + BRIEF_ATTEMPT_S), Wait)
    third = watch.next_step(62.0)
    assert third.node != advised
    assert third.timeout_s > BRIEF_ATTEMPT_S


def test_arguments_are_checked_before_anything_is_sent() -> None:
    with pytest.raises(BadArgument):
        watching(token="")
    with Client("127.0.0.1:1") as client, pytest.raises(BadArgument):
        client.watch(b"bytes")  # type: ignore[arg-type]


def test_a_watch_at_a_server_that_sends_no_event_stream_raises(node: ScriptedNode) -> None:
    node.script = [Answer(body={"hello": "world"})]
    with Client(node.address) as client, pytest.raises(Exception, match="not a stream of events"):
        client.watch()


OURS = refusal(503, "NO_LEADER", retryable=True, **{"x-dkv-cluster": "old"})
STARTING = refusal(503, "NOT_READY", retryable=True)
RESTORED = refusal(421, "WRONG_CLUSTER", retryable=True, **{"x-dkv-cluster": "new; origin=old"})
FOUNDED = refusal(400, "BAD_REQUEST", **{"x-dkv-cluster": "new"})
OTHER_TOKENS = refusal(401, "UNAUTHORIZED", **{"x-dkv-cluster": "new"})


@pytest.mark.parametrize(
    ("answers", "within_s"),
    [
        ([RESTORED], (0, 1)),
        ([FOUNDED], (0, 1)),
        ([OTHER_TOKENS], (0, 1)),
        ([RESTORED, FOUNDED, RESTORED], (0, 3)),
        ([RESTORED, None, STARTING], (REPLACED_S, REPLACED_S + 3)),
        ([RESTORED, OURS], None),
        ([FOUNDED, OURS, None], None),
        ([STARTING, None], None),
    ],
)
def test_a_watch_raises_cluster_replaced_if_only_another_cluster_answers(
    answers: list[Reply | None], within_s: tuple[float, float] | None
) -> None:
    """``answers``: of each address, None for silence."""
    by_node = {f"n:{port}": answer for port, answer in enumerate(answers, 1)}
    watch, now = watching(*by_node), 0.0
    watch.next_step(now)
    watch.opened(now, {"x-dkv-cluster": "old"})
    watch.broke("cut", now)
    while not isinstance(step := watch.next_step(now), Raise):
        now += step.seconds if isinstance(step, Wait) else 0.01
        if isinstance(step, Connect) and (answer := by_node[step.node]) is not None:
            assert watch.refused(answer, now) is None
        elif isinstance(step, Connect):
            watch.broke("refused", now)
    if within_s is None:
        assert now >= AWAY_S
    else:
        assert isinstance(step.error, ClusterReplaced)
        assert isinstance(step.error, WrongCluster)
        assert isinstance(step.error, BadRequest)
        assert within_s[0] <= now < within_s[1]


def test_a_watch_reports_a_problem_after_repeated_failures_until_a_stream_stays_open() -> None:
    watch = watching()
    watch.next_step(0.0)
    watch.opened(0.0)
    watch.broke("cut", 60.0)
    watch.refused(OURS, 61.0)
    assert watch.trouble(61.0) is None, "an election"
    watch.refused(OURS, 62.5)
    watch.opened(63.0)
    watch.broke("no word from group 2", 67.0)
    watch.opened(67.0)
    assert "group 2" in str(watch.trouble(68.0))
    assert watch.trouble(67.0 + WELL_S) is None
    watch.broke("cut", 100.0)
    assert watch.trouble(100.0) is None


@pytest.mark.parametrize(
    ("code", "fails_next", "has_trouble"),
    [("SHUTTING_DOWN", False, False), ("SHUTTING_DOWN", True, True), ("NO_LEADER", False, True)],
)
def test_the_stops_of_a_rolling_restart_are_no_trouble_unless_resuming_fails(code, fails_next, has_trouble):
    reader = StreamReader()
    reader.feed(b'event: end\ndata: {"error": "It ends.", "code": "%s"}\n\n' % code.encode())
    watch = watching()
    watch.next_step(0.0)
    for now in (0.0, 3.0, 6.0):
        watch.opened(now)
        watch.broke(reader.end, now + 3, has_stopped=reader.has_stopped)
    if fails_next:
        watch.broke("timed out", 11.0, has_stopped=reader.has_stopped)
    assert (watch.trouble(11.0) is not None) == has_trouble


@pytest.mark.parametrize(("header", "silence_s"), [("3", 9.0), *((odd, SILENCE_S) for odd in ("", "0", "nan", "1e9"))])
def test_the_heartbeat_header_sets_the_silence_timeout_of_a_watch(header: str, silence_s: float) -> None:
    watch = watching()
    watch.next_step(0.0)
    watch.opened(0.0, {"x-dkv-heartbeat": header})
    assert watch.silence_s == silence_s


def opened_watch(header: str = "3") -> Watching:
    watch = watching("a:1")
    watch.next_step(0.0)
    watch.opened(0.0, {"x-dkv-heartbeat": header})
    return watch


@pytest.mark.parametrize(("header", "late_s"), [("3", 4.5), ("1", 1.5), ("", math.inf)])
def test_a_heartbeat_is_overdue_after_one_and_a_half_intervals(header: str, late_s: float) -> None:
    assert opened_watch(header).late_s == late_s


def test_a_watch_reports_a_silent_node_only_after_a_read_has_noticed_the_silence() -> None:
    watch = opened_watch()
    assert watch.trouble(100.0) is None
    watch.note_silence()
    assert isinstance(watch.trouble(100.0), Unreachable)
    watch.end_silence()
    assert watch.trouble(100.0) is None


def test_a_watch_keeps_reporting_a_silent_node_until_a_new_stream_opens() -> None:
    watch = opened_watch()
    watch.note_silence()
    watch.broke("timed out", 109.0)
    assert "a:1 has sent nothing" in str(watch.trouble(109.5))
    watch.next_step(109.5)
    watch.opened(110.0, {"x-dkv-heartbeat": "3"})
    assert watch.trouble(110.0) is None


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("end", ["byte", "close"])
def test_a_watch_stops_reporting_a_silent_node_when_data_arrives_or_the_watch_is_closed(
    monkeypatch, is_async: bool, end: str
) -> None:
    monkeypatch.setattr("dkv.client.watches.watching.HEARTBEATS_LATE", 0.001)
    head = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nX-DKV-Heartbeat: 15\r\n\r\nid: t0\n\n"
    streams: list[asyncio.StreamWriter] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        streams.append(writer)
        await reader.readuntil(b"\r\n\r\n")
        writer.write(head)

    async def check() -> None:
        async with AsyncExitStack() as stack, asyncio.timeout(30):
            server = await stack.enter_async_context(await asyncio.start_server(serve, "127.0.0.1", 0))
            stack.callback(lambda: [stream.close() for stream in streams])
            address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            if is_async:
                client = await stack.enter_async_context(AsyncClient(address, 30))
                events = await stack.enter_async_context(client.watch())
                reading = asyncio.ensure_future(anext(events, None))
            else:
                events = stack.enter_context(await asyncio.to_thread(stack.enter_context(Client(address, 30)).watch))
                reading = asyncio.ensure_future(asyncio.to_thread(next, events, None))
            await until(lambda: events.trouble is not None)
            assert events.trouble.node == address
            if end == "byte":
                streams[0].write(b'id: t1\ndata: {"kind":"delete","key":"a","revision":6}\n\n')
            elif is_async:
                await events.aclose()
            else:
                events.close()
            assert (await reading is not None) == (end == "byte")
            assert events.trouble is None

    asyncio.run(check())


@pytest.mark.timeout(SILENCE_S - 5)
@pytest.mark.parametrize(("is_async", "poll_s"), [(False, None), (True, None), (True, 0.01)])
def test_a_watch_reconnects_from_its_token_if_its_connection_falls_silent(
    node: ScriptedNode, is_async: bool, poll_s: float | None
) -> None:
    headers = {"Content-Type": "text/event-stream", "X-DKV-Heartbeat": "0.05"}
    event = b'id: t1\ndata: {"kind":"delete","key":"a","revision":6}\n\n'
    silent = Answer(body=b"id: t0\n\n", headers=headers)
    whole = silent.encode().replace(b"Content-Length: 8", b"Content-Length: 99")  # The rest never comes.
    silent.encode = lambda: whole  # type: ignore[method-assign]
    node.script = [silent, Answer(body=event, headers=headers)]

    async def first() -> WatchEvent:
        async with AsyncClient(node.address) as client, client.watch() as events:
            while True:
                with suppress(TimeoutError):
                    return await asyncio.wait_for(anext(events), poll_s)

    if is_async:
        assert asyncio.run(first()).key == "a"
    else:
        with Client(node.address) as client, client.watch() as events:
            assert next(events).key == "a"
    assert node.seen[1].path == "/v1/watch?from=t0"


@pytest.mark.parametrize("is_reading", [False, True])
def test_a_watch_goes_on_after_its_client_is_closed(node: ScriptedNode, monkeypatch, is_reading: bool) -> None:
    monkeypatch.setattr("dkv.client.watches.watching.SILENCE_S", 3600)
    headers = {"Content-Type": "text/event-stream"}
    silent = Answer(body=b"id: t0\n\n", headers=headers)
    whole = silent.encode().replace(b"Content-Length: 8", b"Content-Length: 99")
    silent.encode = lambda: whole  # type: ignore[method-assign]
    node.script = [silent, Answer(body=b'id: t1\ndata: {"kind":"delete","key":"a","revision":6}\n\n', headers=headers)]

    async def first() -> WatchEvent:
        async with AsyncClient(node.address, 60) as client, client.watch() as events:
            if is_reading:
                with suppress(TimeoutError):  # The read goes on without its caller.
                    await asyncio.wait_for(anext(events), 0.01)
            await client.close()
            return await asyncio.wait_for(anext(events), 60)

    assert asyncio.run(first()).key == "a"
    assert node.seen[1].path == "/v1/watch?from=t0"


@pytest.mark.parametrize(
    "reply",
    [
        b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\nid: t0\n\n",
        b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n",
        b"",
    ],
    ids=["a stream", "no stream", "no reply"],
)
def test_closing_the_client_closes_its_sockets_even_if_the_node_never_shuts_down_tls(
    tmp_path, monkeypatch, reply: bytes
) -> None:
    pki, client_ended, sockets = Pki(tmp_path), threading.Event(), []
    monkeypatch.setattr(
        "dkv.client.loop_resources.LoopResources._make_socket",
        lambda *_: sockets.append(socket.socket()) or sockets[-1],
    )
    monkeypatch.setattr("dkv.client.transport.stream_aio.CONNECT_TIMEOUT_S", 60)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*pki.issue("n1")[:2])

    def serve(on_request) -> None:
        with context.wrap_socket(listener.accept()[0], server_side=True) as connection:
            connection.recv(10_000)
            connection.sendall(reply)
            on_request()
            client_ended.wait(60)

    async def watch() -> None:
        address, loop = f"127.0.0.1:{listener.getsockname()[1]}", asyncio.get_running_loop()
        async with AsyncClient(address, 60, ca=pki.ca) as client, AsyncExitStack() as stack:
            entering = asyncio.create_task(stack.enter_async_context(client.watch()))
            node.submit(serve, lambda: reply or loop.call_soon_threadsafe(entering.cancel))
            await asyncio.gather(entering, return_exceptions=True)

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as node:
        try:
            asyncio.run(watch())
            assert [made.fileno() for made in sockets] == [-1]
        finally:
            client_ended.set()


def test_keeping_the_exception_of_a_failed_watch_does_not_keep_the_socket_open(node: ScriptedNode, monkeypatch) -> None:
    sockets = []
    monkeypatch.setattr(
        "dkv.client.watches.watch_sync.dial", lambda *given: sockets.append(dial(*given)) or sockets[-1]
    )
    node.script = [Answer(body=b"no stream", cut_to=-1)]
    with Client(node.address) as client, pytest.raises(DkvError) as kept:
        client.watch()
    assert kept.tb is not None
    assert [made.fileno() for made in sockets] == [-1]
