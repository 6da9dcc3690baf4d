"""HTTP/1.1 as both clients speak it: a request as bytes, and bytes as a reply. Pure; llhttp does the parsing."""

from __future__ import annotations

from typing import Final

import httptools

from dkv.client.protocol import REPLY_BYTES_MAX, Reply, Request

HEAD_BYTES_MAX: Final = 1024 * 1024
"""A node's head has some hundred bytes. This ends one that never ends, and is more than one read brings."""


class Target:
    """The parts of a node's address (``nodes.parse_address``). Raises ``UnicodeError`` for a name that is none."""

    def __init__(self, node: str) -> None:
        authority, slash, path = node.partition("/")
        host, _, port = authority.rpartition(":")
        self.host = host.strip("[]")
        self.port = int(port)
        self.header = authority if authority.isascii() else f"{host.encode('idna').decode()}:{port}"
        """For ``Host``."""
        self.prefix = slash + path
        """Of every path, where a proxy wants one."""


def encoded(target: Target, request: Request) -> bytes:
    first = f"{request.method} {target.prefix}{request.path} HTTP/1.1"
    lines = [first, f"Host: {target.header}", f"Content-Length: {len(request.body)}"]
    lines += [f"{name}: {value}" for name, value in request.headers.items()]
    head = "\r\n".join(lines)
    assert head.count("\n") == len(lines) - 1, f"a line break inside a header: {head!r}"
    return f"{head}\r\n\r\n".encode("latin-1") + request.body


class ReplyReader:
    """Collects one reply. The parser calls the methods that begin with ``on_``."""

    def __init__(self, body_bytes_max: int = REPLY_BYTES_MAX) -> None:
        self.keeps_alive = False
        """Whether the connection can take another request once the reply is whole."""
        self._body_bytes_max, self._body_bytes, self._fed_bytes = body_bytes_max, 0, 0
        self._status = 0
        self._headers: dict[str, str] = {}
        self._body: list[bytes] = []
        self._reply: Reply | None = None
        self._parser: httptools.HttpResponseParser | None = httptools.HttpResponseParser(self)

    def feed(self, data: bytes) -> Reply | None:
        """The reply, once it is whole; ``b""`` is the end of the connection. Raises ``ConnectionError``."""
        if data:
            self._parse(data)
        elif self._status >= 200 and not {"content-length", "transfer-encoding"} & self._headers.keys():
            self.on_message_complete()
        else:
            raise ConnectionResetError("the server hung up before the end of its reply")
        if self._reply is not None:
            self._parser = None  # It refers to this object, and load generators run without the cycle collector.
        return self._reply

    def _parse(self, data: bytes) -> None:
        assert self._parser is not None, "a reader takes one reply"
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            if self._reply is None:
                raise ConnectionError(f"the reply is no HTTP: {error}") from error
            self.keeps_alive = False
        self._fed_bytes += len(data)
        # Chunks have framing, which grows with the body.
        if self._body_bytes > self._body_bytes_max or self._fed_bytes > 2 * self._body_bytes + HEAD_BYTES_MAX:
            raise ConnectionError(f"the reply has more than {self._body_bytes_max} bytes, or a head without an end")

    def on_message_begin(self) -> None:
        if self._reply is not None:
            raise ConnectionError("a second reply")  # This stops the parser. It must never answer the next request.
        self._headers, self._status = {}, 0

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers[name.decode("latin-1").lower()] = value.decode("latin-1").rstrip()

    def on_headers_complete(self) -> None:
        assert self._parser is not None, "it is the parser that calls"
        self._status, self.keeps_alive = self._parser.get_status_code(), self._parser.should_keep_alive()

    def on_body(self, data: bytes) -> None:
        self._body.append(data)
        self._body_bytes += len(data)

    def on_message_complete(self) -> None:
        if self._status >= 200:
            self._reply = Reply(self._status, self._headers, b"".join(self._body))
