"""The clients' HTTP/1.1: encodes requests and parses replies. Pure; llhttp does the parsing."""

from typing import Final

import httptools

from dkv.client.interruptions import unwrapped
from dkv.client.requests.protocol import REPLY_BYTES_MAX, Reply, Request
from dkv.protocol import client_names, invitations

HEAD_BYTES_MAX: Final = 1024 * 1024
"""The size limit for a reply's status line and headers. A node sends a few hundred bytes. The limit is larger than what
one socket read returns, so only a reply with endless headers reaches it.
"""

_USUAL_NAMES: Final = {
    name.encode(): name.lower()
    for name in (
        *("Content-Type", "Content-Length", "Date", "Cache-Control", "Connection", "Keep-Alive", "X-Request-Id"),
        *[f"X-DKV-{each}" for each in ("Node", "Cluster", "Leader", "Term", "Mark", "Index", "Effective-Level")],
        invitations.HEADER,
    )
}
"""Maps the names of the usual reply headers, as received in bytes, to lower-case strings.

Looking a name up here is cheaper than decoding it, converting it to lower case and hashing the result.
"""


class Target:
    """A node's address, split into host, port and path prefix. Raises ``UnicodeError`` for an invalid host name.

    If ``agent`` is given, each request to this target has it as its ``User-Agent``. It must be encoded already.
    """

    def __init__(self, node: str, is_tls: bool = False, agent: str = "") -> None:
        authority, slash, path = node.partition("/")
        host, _, port = authority.rpartition(":")
        self.host = host.strip("[]")
        self.port = int(port)
        name = host if host.isascii() else host.encode("idna").decode()
        self.header = name if self.port == (443 if is_tls else 80) else f"{name}:{port}"
        """The ``Host`` header. A default port is left out, since load balancers compare this text with a host name."""
        self.prefix = slash + path
        """The prefix of every path, if a proxy serves the nodes under one."""
        self.agent_line = f"{client_names.HEADER}: {agent}\r\n" if agent else ""


def encoded(target: Target, request: Request, more: str = "") -> bytes:
    """Encode a request. ``more`` has the connection's own header lines, each ending with CRLF."""
    headers = request.headers
    lines = ""
    for name in headers:
        lines += f"{name}: {headers[name]}\r\n"
    head = (
        f"{request.method} {target.prefix}{request.path} HTTP/1.1\r\n"
        f"Host: {target.header}\r\nContent-Length: {len(request.body)}\r\n{lines}"
    )
    assert head.count("\n") == len(headers) + 3, f"a line break inside a header: {head!r}"
    return f"{head}{target.agent_line}{more}\r\n".encode("latin-1") + request.body


def _feed(parser: httptools.HttpResponseParser, data: bytes) -> Exception | None:
    """Feed ``data`` to the parser. Return the error that stopped the parser, or None."""
    try:
        parser.feed_data(data)
    except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
        return error
    return None


class ReplyStream:
    """Parses the replies that arrive on one connection. The ``on_`` methods are callbacks for the HTTP parser.

    ``keeps_alive`` says whether the connection can take another request. ``is_closed_in_order`` says that the last
    reply had ``Connection: close``, which guarantees that the node has served no request pipelined after it (RFC 9112
    §9.6).
    """

    def __init__(self, body_bytes_max: int = REPLY_BYTES_MAX) -> None:
        self.keeps_alive = True
        self.is_closed_in_order = False
        self._body_bytes_max = body_bytes_max
        self._body_bytes = 0
        self._fed_bytes = 0
        self._status = self._awaited = 0
        self._says_more = False
        self._has_surplus = False
        self._headers: dict[str, str] = {}
        self._body: list[bytes] = []
        self._replies: list[Reply] = []
        self._parser: httptools.HttpResponseParser | None = httptools.HttpResponseParser(self)

    def feed(self, data: bytes, awaited: int) -> list[Reply]:
        """Add received bytes, and return the completed replies, at most ``awaited`` of them.

        ``b""`` means that the connection has ended. Raises ``ConnectionError`` if no reply is complete and the
        connection can deliver no further reply.
        """
        self._awaited = awaited
        try:
            self._parse(data)
        except ConnectionError:
            self.keeps_alive = False
            if not self._replies:
                raise
        replies, self._replies = self._replies, []
        return replies

    @property
    def headers(self) -> dict[str, str]:
        """The headers of the last reply. They are valid only until the next reply begins to arrive."""
        return self._headers

    def close(self) -> None:
        """Break the reference cycle between this object and its parser.

        That is needed because dkv's load generators turn off Python's cycle collector.
        """
        self._parser = None

    def _parse(self, data: bytes) -> None:
        assert self._parser is not None, "a stream that was closed is fed"
        if not data:
            if self._status < 200 or {"content-length", "transfer-encoding"} & self._headers.keys():
                raise ConnectionResetError("the server hung up before the end of its reply")
            self.on_message_complete()
            return
        self._fed_bytes += len(data)
        error = _feed(self._parser, data)
        self._check_size()
        if error is not None:
            if isinstance(error, httptools.HttpParserCallbackError) and not self._has_surplus:
                raise unwrapped(error)
            raise ConnectionError(f"the reply is not HTTP: {error}") from error

    def _check_size(self) -> None:
        # Twice the body is allowed for the bytes received, because chunked encoding adds framing.
        if self._body_bytes > self._body_bytes_max or self._fed_bytes > 2 * self._body_bytes + HEAD_BYTES_MAX:
            raise ConnectionError(f"the reply has more than {self._body_bytes_max} bytes, or its headers are too long")

    def on_message_begin(self) -> None:
        if len(self._replies) == self._awaited or not self.keeps_alive:
            self._has_surplus = True
            raise ConnectionError(
                "the server sent more replies than requests"
            )  # Stop the parser, or the next request would get it.
        self._headers = {}
        self._status = 0

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers[_USUAL_NAMES.get(name) or name.decode("latin-1").lower()] = value.decode("latin-1").rstrip()

    def on_headers_complete(self) -> None:
        assert self._parser is not None, "the parser's callback was called without a parser"
        self._status, self._says_more = self._parser.get_status_code(), self._parser.should_keep_alive()

    def on_body(self, data: bytes) -> None:
        self._body.append(data)
        self._body_bytes += len(data)

    def on_message_complete(self) -> None:
        if self._status >= 200:
            self._check_size()
            self._replies.append(Reply(self._status, self._headers, b"".join(self._body)))
            self.keeps_alive = self._says_more
            self.is_closed_in_order = not self._says_more
            self._body = []
            self._status = 0
            self._body_bytes = 0
            self._fed_bytes = 0


class ReplyReader:
    """Collects one reply."""

    def __init__(self, body_bytes_max: int = REPLY_BYTES_MAX) -> None:
        self.keeps_alive = False
        """Whether the connection can take another request once the reply is whole."""
        self._stream = ReplyStream(body_bytes_max)

    def feed(self, data: bytes) -> Reply | None:
        """Add received bytes (``b""`` at the end), and return the reply once complete. Raises ``ConnectionError``."""
        replies = self._stream.feed(data, 1)
        if not replies:
            return None
        self.keeps_alive = self._stream.keeps_alive
        self._stream.close()
        return replies[0]


class StreamedReply:
    """Parses one reply whose body is taken piece by piece. The parser calls the methods that begin with ``on_``.

    ``head`` is the reply without its body, once its headers have arrived.
    """

    def __init__(self) -> None:
        self.head: Reply | None = None
        self.is_complete = False
        self._has_surplus = False
        self.unread_bytes = self._bytes_since_body = 0
        self._headers: dict[str, str] = {}
        self._body: list[bytes] = []
        self._parser: httptools.HttpResponseParser | None = httptools.HttpResponseParser(self)

    def feed(self, data: bytes) -> None:
        """Add received bytes, or ``b""`` at the end of the connection. Raises ``ConnectionError``."""
        assert self._parser is not None, "a reply that was closed is fed"
        if not data:
            if self.head is None or {"content-length", "transfer-encoding"} & self._headers.keys():
                raise ConnectionResetError("the server hung up before the end of its reply")
            self.is_complete = True
            return
        self._bytes_since_body += len(data)
        error = _feed(self._parser, data)
        if error is not None:
            if isinstance(error, httptools.HttpParserCallbackError) and not self._has_surplus:
                raise unwrapped(error)
            if not self.is_complete:
                raise ConnectionError(f"the reply is not HTTP: {error}") from error
        if self._bytes_since_body > HEAD_BYTES_MAX or self.unread_bytes > REPLY_BYTES_MAX:
            raise ConnectionError(f"the reply has more than {REPLY_BYTES_MAX} bytes, or its headers are too long")

    def take(self) -> bytes:
        """Return the part of the body that has arrived since the last call."""
        body = self._body
        self._body = []
        self.unread_bytes = 0
        return b"".join(body)

    def whole(self) -> Reply:
        assert self.head is not None, "a reply is complete without its head"
        return Reply(self.head.status, self.head.headers, self.take())

    def close(self) -> None:
        """Break the reference cycle with the parser. ``take`` still returns the data that have already arrived."""
        self._parser = None

    def on_message_begin(self) -> None:
        if self.is_complete:
            self._has_surplus = True
            raise ConnectionError("the server sent more replies than requests")
        self._headers = {}

    def on_header(self, name: bytes, value: bytes) -> None:
        if self.head is None:  # Otherwise it is a trailer.
            self._headers[name.decode("latin-1").lower()] = value.decode("latin-1").rstrip()

    def on_headers_complete(self) -> None:
        assert self._parser is not None, "the parser's callback was called without a parser"
        if (status := self._parser.get_status_code()) >= 200:
            self.head = Reply(status, self._headers, b"")

    def on_body(self, data: bytes) -> None:
        self._body.append(data)
        self.unread_bytes += len(data)
        self._bytes_since_body = 0

    def on_message_complete(self) -> None:
        self.is_complete = self.head is not None
