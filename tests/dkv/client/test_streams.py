"""The reply of a watch as proxies frame it, a reader that is slow, and a watch's own timeout."""

import asyncio
import random
import socket

import pytest
import uvloop

from dkv.client import AsyncClient, Client, Compacted, DkvError
from dkv.client.requests.protocol import Request
from dkv.client.transport.dialling_aio import Dialler
from dkv.client.transport.http1 import HEAD_BYTES_MAX, StreamedReply
from dkv.client.transport.stream_aio import UNREAD_BYTES_MAX, Stream
from tests.dkv.client.conftest import Answer
from tests.system.processes import PATIENCE_S
from tests.waiting import eventually

HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: Text/Event-Stream; charset=utf-8\r\n"
CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n"
EVENT = b'id: t1\ndata: {"kind":"delete","key":"a","revision":6}\n\n'


def chunks(body):
    return b"".join(b"%x\r\n%s\r\n" % (len(part), part) for part in (body[:9], body[9:]))


def raw(data):
    answer = Answer()
    answer.encode = lambda: data
    return answer


@pytest.mark.parametrize(
    "data",
    [
        HEAD + b"\r\n" + EVENT,
        HEAD + b"Content-Length: %d\r\n\r\n" % len(EVENT) + EVENT + b"what follows is ignored",
        b"HTTP/1.1 103 Early Hints\r\nLink: x\r\n\r\n" + HEAD + CHUNKED + chunks(EVENT) + b"0\r\nLink: y\r\n\r\n",
    ],
    ids=["until the end", "a length", "chunks"],
)
def test_a_streamed_reply_is_parsed_in_any_framing_however_it_is_split(data):
    for seed in range(20):
        reply, rng, body, left = StreamedReply(), random.Random(seed), b"", data
        while not reply.is_complete:
            size = rng.randrange(1, 40)
            reply.feed(left[:size])
            body, left = body + reply.take(), left[size:]
        assert (reply.head.status, "link" in reply.head.headers, body) == (200, False, EVENT)


@pytest.mark.parametrize(
    "data", [b"SSH-2.0\r\n", HEAD, HEAD + CHUNKED + b"9\r\nid", HEAD + b"A: b\r\n" * HEAD_BYTES_MAX], ids=len
)
def test_a_truncated_oversized_or_non_http_stream_raises_connection_error(data):
    reply = StreamedReply()
    with pytest.raises(ConnectionError):
        [reply.feed(piece) for piece in (data[: 2 * HEAD_BYTES_MAX], b"")]


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_a_slow_stream_reader_applies_backpressure_and_buffers_a_bounded_amount(node, new_loop):
    node.script = [Answer(body=bytes(20 * UNREAD_BYTES_MAX))]

    async def sizes():
        stream, found = Stream(), []
        await stream.open(Dialler(None, lambda address: socket.socket()), node.address, Request("GET", "/"))
        while data := await stream.read():
            found.append(len(data))
            await asyncio.sleep(0.01)
        return found

    with asyncio.Runner(loop_factory=new_loop) as runner:
        found = runner.run(sizes())
    assert sum(found) == 20 * UNREAD_BYTES_MAX
    assert max(found) <= UNREAD_BYTES_MAX + 256 * 1024


@pytest.fixture(params=["sync", "async"])
def watched(request, node):
    async def in_loop(timeout):
        async with AsyncClient(node.address, PATIENCE_S) as client:
            return [event.key async for event in client.watch(timeout=timeout)]

    def keys(timeout):
        if request.param == "async":
            return asyncio.run(in_loop(timeout))
        with Client(node.address, PATIENCE_S) as client, client.watch(timeout=timeout) as events:
            return [event.key for event in events]

    return keys


@pytest.mark.asyncio
async def test_a_watch_that_is_first_read_after_its_timeout_ends_without_an_error(node, monkeypatch):
    monkeypatch.setattr("dkv.client.watches.reading.GRACE_S", PATIENCE_S)
    node.script = [raw(HEAD + CHUNKED + chunks(EVENT))]
    async with AsyncClient(node.address, PATIENCE_S) as client:
        watch = client.watch(timeout=PATIENCE_S)
        watch._position._ends_at -= 3 * PATIENCE_S
        reading = watch._turns.get().reading
        reading._clock = lambda clock=reading._clock: clock() + 3 * PATIENCE_S
        assert [event async for event in watch] == []
    assert float({name.lower(): text for name, text in node.seen[0].headers.items()}["x-dkv-timeout"]) >= 1


@pytest.mark.slow
def test_a_watch_ends_at_its_timeout(node, watched):
    node.script = [raw(HEAD + CHUNKED + chunks(EVENT))]
    assert watched(2) == ["a"]


@pytest.mark.slow
def test_a_watch_that_no_node_accepts_before_its_timeout_raises(node, watched):
    node.script = [Answer(silent=True)]
    with pytest.raises(DkvError, match="watch"):
        watched(0.01)


def test_leaving_a_watch_loop_with_break_closes_its_connection(node):
    node.script = [raw(HEAD + CHUNKED + chunks(EVENT))]

    async def leave():
        async with AsyncClient(node.address, PATIENCE_S) as client:
            async for _ in client.watch():
                break
            await asyncio.to_thread(eventually, node._open[0].fileno, -1)

    asyncio.run(leave())


def test_a_chunked_error_reply_to_a_watch_is_read_completely_and_raised(node, watched):
    node.script = [
        raw(b"HTTP/1.1 410 Gone\r\n" + CHUNKED + chunks(b'{"error":"No.","code":"COMPACTED"}') + b"0\r\n\r\n")
    ]
    with pytest.raises(Compacted):
        watched(None)
