"""Base classes for adapters' connections over TCP and over HTTP/1.1.

Ordinary client libraries reconnect and resend requests by themselves, which would falsify a recorded history. These
classes never do that.

They do not reuse ``cluster.access.exchange``, because it blocks and adapters must be asynchronous. They parse replies
with the ``ReplyReader`` of dkv's client, which limits a reply's size. The parser in ``generators.link`` does not.
"""

import asyncio
from collections.abc import AsyncGenerator
from typing import Any, Self

import msgspec

from dkv.client.transport.http1 import ReplyReader
from dkv.runtime import transports
from dkv_harness.systems.adapter import Connection

READ_BYTES = 1 << 16
REPLY_BYTES_MAX = 128 << 20
"""The size limit of a reply: twice the largest value that a load test may write."""


class TcpConnection(Connection):
    """A connection over asyncio streams, ``reader`` and ``writer``. As a context manager it closes itself."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, address: str) -> None:
        self.reader = reader
        self.writer = writer
        self.address = address

    @classmethod
    async def open(cls, host: str, port: int) -> Self:
        """Connect to ``host:port``. Raises OSError."""
        return cls(*await asyncio.open_connection(host, port), f"{host}:{port}")

    @property
    def is_open(self) -> bool:
        return not (self.reader.at_eof() or self.writer.is_closing())

    def send(self, data: bytes) -> None:
        """Queue bytes for sending, without waiting. Raises OSError if the connection is closed."""
        transports.write(self.writer, data)

    def close(self) -> None:
        self.writer.transport.abort()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class HttpConnection(TcpConnection):
    """An HTTP/1.1 connection. It stays open between requests if the server allows, and follows no redirects."""

    async def request(
        self, method: str, path: str, body: bytes = b"", headers: dict[str, str] | None = None
    ) -> tuple[int, bytes]:
        """Send a request, and return the reply's status and body. Raises OSError unless a whole reply came."""
        lines = _lines_of(headers)
        head = f"{method} {path} HTTP/1.1\r\nHost: {self.address}\r\n{lines}Content-Length: {len(body)}\r\n\r\n"
        self.send(head.encode() + body)
        reader = ReplyReader(REPLY_BYTES_MAX)
        reply = None
        while reply is None:
            reply = reader.feed(await self.reader.read(READ_BYTES))
        if not reader.keeps_alive:
            self.close()
        return reply.status, reply.body

    async def json_lines(
        self, method: str, path: str, document: Any = None, headers: dict[str, str] | None = None
    ) -> AsyncGenerator[Any]:
        """Send a request, and yield one JSON document for each line of the streamed reply.

        The request uses HTTP/1.0, so that the reply is not chunked. The connection cannot be used afterwards. Raises
        OSError unless the status is 200.
        """
        body = b"" if document is None else msgspec.json.encode(document)
        head = f"{method} {path} HTTP/1.0\r\nHost: {self.address}\r\nContent-Type: application/json\r\n"
        head += _lines_of(headers)
        self.send(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)
        try:
            status_line = (await self.reader.readuntil(b"\r\n\r\n")).partition(b"\r\n")[0]
            if status_line.split()[1:2] != [b"200"]:
                raise ConnectionError(f"unexpected reply: it begins with {status_line[:100]!r}")
            rest = b""
            while data := await self.reader.read(READ_BYTES):
                *lines, rest = (rest + data).split(b"\n")
                if len(rest) > REPLY_BYTES_MAX:
                    raise ConnectionError(f"a line of the reply has more than {REPLY_BYTES_MAX} bytes")
                for line in filter(bytes.strip, lines):
                    yield msgspec.json.decode(line)
        except (asyncio.LimitOverrunError, msgspec.DecodeError) as error:
            raise ConnectionError(f"the reply is not HTTP with lines of JSON: {error}") from error

    async def json(self, method: str, path: str, document: Any = None) -> tuple[int, Any]:
        """Like ``request``, with JSON bodies in both directions. An empty body is None."""
        body = b"" if document is None else msgspec.json.encode(document)
        status, reply = await self.request(method, path, body, {"Content-Type": "application/json"})
        try:
            return status, msgspec.json.decode(reply) if reply else None
        except msgspec.DecodeError as error:
            raise ConnectionError(f"status {status} with a body that is not JSON: {reply[:100]!r}") from error


def _lines_of(headers: dict[str, str] | None) -> str:
    return "".join(f"{name}: {value}\r\n" for name, value in (headers or {}).items())
