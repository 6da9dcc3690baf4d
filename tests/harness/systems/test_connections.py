"""An HTTP reply counts only if it is whole, and never for another request than its own."""

import asyncio
from contextlib import closing

import pytest
from dkv_harness.systems import Node, Unknown
from dkv_harness.systems.clients.adapted_client import AdaptedClient
from dkv_harness.systems.etcd import Etcd, EtcdConnection

OK = b"HTTP/1.1 200 OK\r\n"


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("reply", "expected"),
    [
        (OK + b"Content-Length: 2\r\n\r\n12", (200, 12)),
        (OK + b"Transfer-Encoding: chunked\r\n\r\n1\r\n1\r\n1\r\n2\r\n0\r\n\r\n", (200, 12)),
        (b"HTTP/1.0 404 Not Found\r\n\r\n12", (404, 12)),
        (b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204 No Content\r\n\r\n", (204, None)),
        (OK + b"Content-Length: 3\r\n\r\n12", None),
        (OK + b"Transfer-Encoding: chunked\r\n\r\n1\r\n1\r\n", None),
        (OK + b"Content-Length: 3\r\n\r\n<p>", None),
        (OK, None),
        (b"-ERR unknown command\r\n", None),
    ],
)
async def test_a_complete_http_reply_is_parsed_and_an_incomplete_one_is_a_connection_error(
    reply: bytes, expected: object
) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(reply)

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        with await EtcdConnection.open(*server.sockets[0].getsockname()) as connection:
            if expected is None:
                with pytest.raises(ConnectionError):
                    await connection.json("GET", "/")
            else:
                assert await connection.json("GET", "/") == expected


@pytest.mark.asyncio
async def test_a_connection_is_not_reused_after_a_request_was_abandoned() -> None:
    accepted: asyncio.Queue[asyncio.StreamWriter] = asyncio.Queue()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"}")
        accepted.put_nowait(writer)

    async with asyncio.timeout(60), await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        nodes = [Node(1, *server.sockets[0].getsockname())]
        client = AdaptedClient(Etcd(), nodes, nodes, 60)
        first = asyncio.create_task(client.write("k", "1"))
        with closing(await accepted.get()):
            first.cancel()
            await asyncio.wait([first])
            second = asyncio.create_task(client.write("k", "2"))
            (await accepted.get()).close()
            with pytest.raises(Unknown, match="CONNECTION_LOST"):
                await second
