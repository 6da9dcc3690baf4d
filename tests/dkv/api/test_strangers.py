"""Clients that speak badly, slowly, or not at all: a reply where one is possible, and never a leak."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from dkv.api.admission.limits import Limits
from dkv.errors import LeaderHint, NotLeader
from tests.dkv.api.conftest import FakeStore
from tests.waiting import until

pytestmark = pytest.mark.asyncio

GENEROUS_S = 30.0
SET = b'{"cmd": "set", "key": "a", "val": "1"}'


class Raw:
    """A connection on which anything can be said."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    async def say(self, data: bytes) -> None:
        self.writer.write(data)
        await self.writer.drain()

    async def reply(self) -> tuple[int, dict[str, str], bytes]:
        """Status, headers (lower case), body."""
        async with asyncio.timeout(GENEROUS_S):
            head = (await self.reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")
            headers = dict(line.lower().split(": ", 1) for line in head[1:] if line)
            body = await self.reader.readexactly(int(headers.get("content-length", 0)))
        return int(head[0].split()[1]), headers, body

    async def closed(self) -> bytes:
        """Whatever else comes before the other side ends the connection."""
        async with asyncio.timeout(GENEROUS_S):
            try:
                return await self.reader.read()
            except ConnectionResetError:
                return b""


@asynccontextmanager
async def raw(edge: Any) -> AsyncIterator[Raw]:
    reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
    try:
        yield Raw(reader, writer)
    finally:
        writer.close()
        try:
            await writer.wait_closed()
        except ConnectionError:
            pass


GARBAGE: list[bytes] = [
    b"\x00\x01\x02\x03\r\n\r\n",
    b"hello there\r\n\r\n",
    b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n",
    b"GET / HTTP/9.9\r\n\r\n",
    b"GET /v1/kv/\xc3\xa4 HTTP/1.1\r\nHost: x\r\n\r\n",
    b"GET / HTTP/1.1\r\nHost : x\r\n\r\n",
    b"GET / HTTP/1.1\r\nHost: x\r\nX-Big: " + b"x" * 10_000 + b"\r\n\r\n",
    b"GET /v1/kv/a HTTP/1.1\r\n\r\n",
    b"GET /livez HTTP/1.1\r\n\r\n",
    b"GET /v1/kv/a HTTP/1.1\r\nHost: x\r\nHost: x\r\n\r\n",
    b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: gzip\r\n\r\nx",
    b'PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked, gzip\r\n\r\n3\r\n"1"\r\n0\r\n\r\n',
    b'PUT /v1/kv/a HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n3\r\n"1"\r\n0\r\n\r\n',
    *(
        b'PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: %b\r\n\r\n"1"' % length
        for length in (b"+3", b"3, 3", b"0x3", b"3.0", b"", b"inf", b"9" * 30, b"9" * 5000)
    ),
    b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: -1\r\n\r\n",
    b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nx",
    b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
]


@pytest.mark.parametrize("data", GARBAGE, ids=range(len(GARBAGE)))
async def test_data_that_is_not_http_gets_400_and_the_connection_is_closed(start_edge: Any, data: bytes) -> None:
    async with start_edge() as edge:
        async with raw(edge) as connection:
            await connection.say(data)
            status, headers, body = await connection.reply()
            assert status == 400
            assert headers["connection"] == "close"
            assert json.loads(body)["code"] == "BAD_REQUEST"
            await connection.closed()
        assert not edge.store.writes
        assert (await edge.ask("GET", "/livez")).status == 200


async def test_a_valid_host_header_is_required_in_http_1_1_but_not_in_http_1_0(start_edge: Any) -> None:
    """HTTP/1.1 names one; HTTP/1.0 need not."""
    async with start_edge() as edge, raw(edge) as connection:
        for lines, expected in ((b"Host: x y\r\n", 400), (b"Host:\r\n", 404), (b"Host: [::1]:80\r\n", 404)):
            await connection.say(b"GET /v1/kv/a HTTP/1.1\r\n" + lines + b"\r\n")
            assert (await connection.reply())[0] == expected
        await connection.say(b"GET /v1/kv/a HTTP/1.0\r\n\r\n")
        assert (await connection.reply())[0] == 404


async def test_an_unknown_transfer_coding_is_501_and_stores_nothing(start_edge: Any) -> None:
    async with start_edge() as edge, raw(edge) as connection:
        for target in (b"/v1/kv/a", b"/v1/kv/a?raw"):
            head = b"PUT %b HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: gzip, chunked\r\n\r\n" % target
            await connection.say(head + b'3\r\n"1"\r\n0\r\n\r\n')
            status, _, body = await connection.reply()
            assert (status, json.loads(body)["code"]) == (501, "NOT_IMPLEMENTED")
            assert json.loads(body)["outcome"] == "not_applied"
        assert not edge.store.writes


async def test_a_request_with_an_oversized_content_length_gets_413_before_the_body_is_sent(start_edge: Any) -> None:
    async with start_edge(limits=Limits(drain_timeout_s=0.2)) as edge, raw(edge) as connection:
        await connection.say(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 9000000000\r\n\r\n{")
        status, headers, body = await connection.reply()
        assert (status, json.loads(body)["code"], headers["connection"]) == (413, "TOO_LARGE", "close")


async def test_a_chunked_body_beyond_the_limit_is_refused(start_edge: Any) -> None:
    async with start_edge(limits=Limits(body_bytes_max=100_000)) as edge, raw(edge) as connection:
        await connection.say(b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
        for _ in range(11):
            await connection.say(b"2710\r\n" + b"x" * 10_000 + b"\r\n")
        status, _, body = await connection.reply()
        assert (status, json.loads(body)["code"]) == (413, "TOO_LARGE")
        assert edge.server._admission.body_bytes == 0


async def test_a_chunked_command_is_served(start_edge: Any) -> None:
    async with start_edge() as edge, raw(edge) as connection:
        head = b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
        for _ in range(2):
            await connection.say(head + b"a\r\n" + SET[:10] + b"\r\n")
            await connection.say(b"%x\r\n" % (len(SET) - 10) + SET[10:] + b"\r\n0\r\n\r\n")
            assert (await connection.reply())[0] == 200
        assert len(edge.store.writes) == 2


async def test_a_body_with_invalid_chunk_framing_gets_400(start_edge: Any) -> None:
    async with start_edge() as edge:
        async with raw(edge) as connection:
            await connection.say(b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
            await connection.say(b"zz\r\nnonsense\r\n")
            status, _, body = await connection.reply()
            assert (status, json.loads(body)["code"]) == (400, "BAD_REQUEST")
            await connection.closed()
        assert not edge.store.writes


@pytest.mark.slow
async def test_a_request_gets_408_if_the_body_does_not_arrive_in_time(start_edge: Any) -> None:
    async with start_edge(limits=Limits(body_timeout_s=0.05)) as edge, raw(edge) as connection:
        await connection.say(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 50\r\n\r\n{")
        status, headers, body = await connection.reply()
        document = json.loads(body)
        assert (status, document["code"], document["outcome"]) == (408, "REQUEST_TIMEOUT", "not_applied")
        assert headers["connection"] == "close"
        assert edge.server._admission.in_flight == 0


async def test_a_client_that_disconnects_mid_body_frees_its_request_slot(start_edge: Any) -> None:
    async with start_edge() as edge:
        async with raw(edge) as connection:
            await connection.say(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 900000\r\n\r\n{")
            await until(lambda: edge.server._admission.in_flight == 1)
        await until(lambda: edge.server._admission.in_flight == 0)
        assert edge.server._admission.body_bytes == 0
        assert not edge.store.writes


async def test_an_idle_connection_or_incomplete_header_is_closed_after_the_keepalive_timeout(start_edge: Any) -> None:
    async with start_edge(limits=Limits(keepalive_timeout_s=0.05)) as edge:
        async with raw(edge) as connection:
            await connection.say(b"GET / HT")
            assert await connection.closed() == b""
        async with raw(edge) as connection:
            assert await connection.closed() == b""
        async with raw(edge) as connection:
            await connection.say(b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n")
            assert (await connection.reply())[0] == 200
            assert await connection.closed() == b""


async def test_a_client_that_does_not_read_is_dropped(start_edge: Any) -> None:
    async with start_edge(limits=Limits(write_timeout_s=0.05)) as edge:
        await edge.ask("PUT", "/v1/kv/a", "x" * 2**20)
        async with raw(edge) as connection:
            await connection.say(b"GET /v1/kv/a HTTP/1.1\r\nHost: x\r\n\r\n" * 30)
            await until(lambda: len(edge.store.reads) >= 1)
            await until(lambda: len(edge.server._server.connections) <= 1)
        assert len(edge.store.reads) < 30


async def test_pipelined_requests_are_answered_in_order(start_edge: Any) -> None:
    async with start_edge() as edge, raw(edge) as connection:
        request = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%b" % (len(SET), SET)
        await connection.say(request * 5)
        revisions = [json.loads((await connection.reply())[2])["revision"] for _ in range(5)]
        assert revisions == [11, 12, 13, 14, 15]


async def test_keep_alive_follows_the_http_version_and_the_connection_header(start_edge: Any) -> None:
    async with start_edge() as edge:
        for head, kept in (
            (b"GET /livez HTTP/1.0\r\n\r\n", False),
            (b"GET /livez HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n", False),
            (b"GET /livez HTTP/1.0\r\nConnection: keep-alive\r\n\r\n", True),
        ):
            async with raw(edge) as connection:
                await connection.say(head)
                status, headers, _ = await connection.reply()
                assert (status, headers["connection"]) == (200, "keep-alive" if kept else "close")
                if not kept:
                    assert await connection.closed() == b""


async def test_a_request_with_expect_gets_100_continue_and_is_then_served(start_edge: Any) -> None:
    async with start_edge() as edge, raw(edge) as connection:
        await connection.say(
            b"POST / HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: %d\r\n\r\n" % len(SET)
        )
        assert (await connection.reply())[0] == 100
        await connection.say(SET)
        assert (await connection.reply())[0] == 200


PIPED = (b"Transfer-Encoding: chunked",)
SIZED = (b"Content-Length: 3",)


@pytest.mark.parametrize(
    ("start", "lines", "status"),
    [
        (b"PUT /v1/kv/a", PIPED, 307),
        (b"PUT /v1/kv/a?raw", SIZED, 307),
        (b"PUT /v1/kv/a", (*SIZED, b'If-Match: "5"'), 307),
        (b"POST /", PIPED, 307),
        (b"PATCH /v1/kv/a?ttl=5", SIZED, 307),
        (b"PATCH /v1/kv/a", SIZED, 400),
        (b"OPTIONS /v1/kv/a", SIZED, 405),
        (b"PUT /v1/ky/a", SIZED, 404),
        (b"PUT /v1/kv/%zz", SIZED, 400),
        (b"PUT /v1/kv/", SIZED, 400),
        (b"PUT /v1/kv/" + b"k" * 4097, SIZED, 413),
        (b"PUT /v1/kv/a", (b"Content-Length: 13000000",), 413),
        (b"PUT /v1/kv/a?ttl=nan", PIPED, 400),
        (b"PUT /v1/kv/a?cas=x", PIPED, 400),
        (b"PUT /v1/kv/a", (*PIPED, b"X-DKV-Timeout: inf"), 400),
        (b"PUT /v1/kv/a", (*PIPED, b"If-Match: *"), 400),
        (b"PUT /v1/kv/a", (*PIPED, b"Content-Encoding: gzip"), 400),
        (b"PUT /v1/kv/a", (*PIPED, b"Content-Range: bytes 0-2/9"), 400),
        (b"PUT /v1/kv/a", (b"Transfer-Encoding: gzip, chunked",), 501),
    ],
)
async def test_a_request_that_is_refused_on_the_headers_alone_gets_no_100_continue(
    start_edge: Any, start: bytes, lines: tuple[bytes, ...], status: int
) -> None:
    """Who reads the body from a pipe has it only once: no 100 before a 307, or any other refusal."""
    store = FakeStore(leader=LeaderHint("n2", "127.0.0.1:2"))
    store.fail = NotLeader("n2 is.", leader=store.leader)
    async with start_edge(store) as edge, raw(edge) as connection:
        await connection.say(
            b"\r\n".join([start + b" HTTP/1.1", b"Host: x", b"Expect: 100-continue", *lines, b"", b""])
        )
        found, headers, _ = await connection.reply()
        assert (found, headers["connection"]) == (status, "close")


async def test_a_follower_sends_100_continue_for_a_request_that_it_can_serve_or_forward(start_edge: Any) -> None:
    async with start_edge() as leader:
        store = FakeStore(leader=LeaderHint("n2", leader.rest))
        store.fail = NotLeader("n2 is.", leader=store.leader)
        async with start_edge(store) as edge:
            for start in (b"POST / ", b"PUT /v1/kv/a?forward "):  # it may be a get; it goes by this node
                async with raw(edge) as connection:
                    head = b"HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 3\r\n\r\n"
                    await connection.say(start + head)
                    assert (await connection.reply())[0] == 100
        async with raw(leader) as connection:
            await connection.say(b"PUT /v1/kv/a HTTP/1.0\r\nExpect: 100-continue\r\nContent-Length: 3\r\n\r\n")
            await asyncio.sleep(0)
            await connection.say(b'"1"')
            assert (await connection.reply())[0] == 200  # HTTP/1.0 knows no 100


async def test_a_request_with_an_absolute_url_as_its_target_is_served(start_edge: Any) -> None:
    async with start_edge() as edge, raw(edge) as connection:
        await connection.say(b"GET http://elsewhere/livez HTTP/1.1\r\nHost: x\r\n\r\n")
        assert (await connection.reply())[0] == 200
