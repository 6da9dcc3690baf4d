"""Heads of hot requests: bytes → ``Head``, or None for whatever is not plainly one of them. The door to httptools.

A request is hot if its method and path are those of a key or a command, it says how long its body is, and no header in
it changes how it must be read. Clients that keep a connection send the same bytes again and again, so heads without
anything unique in them are kept, parsed. Invariant: None costs a client speed and nothing else; what is refused here is
read again by the full parser, which says what is wrong with it.
"""

from __future__ import annotations

import re
import string
from typing import Final

import httptools

from dkv.api.exchange import (
    ACCEPT,
    AUTHORIZATION,
    CLUSTER,
    CONTENT_TYPE,
    FETCH_SITE,
    FORWARDED_BY,
    HOST,
    IDEMPOTENCY_KEY,
    IF_MATCH,
    IF_NONE_MATCH,
    KEEP_ALIVE,
    KEEPS_TOKEN,
    LAST_EVENT_ID,
    MARK,
    MIN_INDEX,
    ORIGIN,
    REQUEST_ID,
    TIMEOUT,
)
from dkv.api.plans import BY_KEY, COMMAND, COMMAND_TARGET, KEY_PREFIX, WATCH, WATCH_TARGET, Method
from dkv.protocol import pipelining

HEAD_BYTES_MAX: Final = 4096
"""Longer ones are rare: they carry a long key that is not ASCII, or something that is not for us."""

KEPT_HEADS_MAX: Final = 1024
KEPT_HEAD_BYTES_MAX: Final = 512
"""Half a megabyte of heads at most, and each with a parsed twin of about the same size."""

ROUTED: Final = {("POST", b"/v1/txn"): True, ("GET", b"/v1/kv"): False}
"""These stay in the lane too, and get a task with their route's handler. The value says whether they take a body."""

_VALUED: Final = {
    bytes(name.lower(), "ascii"): name
    for name in (
        ACCEPT,
        AUTHORIZATION,
        CLUSTER,
        CONTENT_TYPE,
        FETCH_SITE,
        FORWARDED_BY,
        IDEMPOTENCY_KEY,
        IF_MATCH,
        IF_NONE_MATCH,
        KEEP_ALIVE,
        KEEPS_TOKEN,
        LAST_EVENT_ID,
        MARK,
        MIN_INDEX,
        ORIGIN,
        REQUEST_ID,
        TIMEOUT,
    )
}
"""What a handler may look at."""
_UNIQUE: Final = frozenset({IDEMPOTENCY_KEY, IF_MATCH, IF_NONE_MATCH, LAST_EVENT_ID, MIN_INDEX, REQUEST_ID})
"""Another value with each request: not worth keeping."""
_OTHER: Final = frozenset(
    {
        b"transfer-encoding",
        b"content-encoding",
        b"content-range",
        b"expect",
        b"if-unmodified-since",
        b"te",
        b"trailer",
        b"upgrade",
    }
)
"""Whoever sends one of these wants more than the lane can do."""
_CONDITIONS: Final = frozenset({IF_MATCH, IF_NONE_MATCH})
"""On keys; commands have their own."""
_ODD_TYPE: Final = re.compile(rb"multipart/|charset(?!=utf-8\Z)", re.IGNORECASE)
"""A body that may not be the text that it looks like."""
HOST_BYTES: Final = f"{string.ascii_letters}{string.digits}-._~!$&'()*+,;=%:[]".encode()
"""What can name a host, its port included (RFC 3986 §3.2.2); a request without an authority leaves it empty."""
_CONNECTION: Final = frozenset({b"keep-alive", b"close"})
_VERSIONS: Final = {"1.0": 0, "1.1": 1}
_GRAPHIC: Final = bytes(range(0x21, 0x7F))
_TEXT: Final = _GRAPHIC + b" "


class Head:
    """``argument``: of the path of a key, still encoded; ``headers``: those that a handler may look at;
    ``is_command``: ``POST /``, else a key's resource; ``method``: None for one of ``ROUTED``.
    ``asks_for_pipelining`` and ``shared_group`` (0: none): see ``dkv.protocol.pipelining``."""

    __slots__ = (
        "argument",
        "asks_for_pipelining",
        "content_length",
        "headers",
        "is_command",
        "keep_alive",
        "method",
        "minor_version",
        "name",
        "query",
        "shared_group",
        "target",
    )

    def __init__(
        self,
        name: str,
        method: Method | None,
        target: str,
        headers: dict[str, str],
        content_length: int,
        *,
        keep_alive: bool,
        minor_version: int,
    ) -> None:
        self.name = name
        self.method = method
        self.target = target
        self.headers = headers
        self.content_length = content_length
        self.keep_alive = keep_alive
        self.minor_version = minor_version
        path, _, self.query = target.partition("?")
        self.argument = "" if method is None else path[len(KEY_PREFIX) :]
        self.is_command = method is COMMAND
        group = pipelining.asked_group(headers[KEEP_ALIVE]) if KEEP_ALIVE in headers and minor_version else None
        self.asks_for_pipelining, self.shared_group = group is not None, group or 0


class Heads:
    """The parser, and the heads it has seen."""

    def __init__(self) -> None:
        self._kept: dict[bytes, Head | None] = {}

    def read(self, raw: bytes) -> Head | None:
        """``raw`` ends with the empty line."""
        head = self._kept.get(raw)
        if head is not None or raw in self._kept:
            return head
        head = _parse(raw)
        if len(raw) <= KEPT_HEAD_BYTES_MAX and (head is None or _UNIQUE.isdisjoint(head.headers)):
            if len(self._kept) >= KEPT_HEADS_MAX:
                self._kept.clear()
            self._kept[raw] = head
        return head


class _Listener:
    """Collects what the parser calls out; ``plain`` ends as soon as something is not."""

    def __init__(self) -> None:
        self.target = b""
        self.headers: dict[str, str] = {}
        self.content_length: int | None = None
        self.connections = 0
        self.hosts = 0
        self.plain = True
        self.complete = False
        self.keep_alive = False
        self.parser: httptools.HttpRequestParser | None = None

    def on_url(self, url: bytes) -> None:
        self.target += url

    def on_header(self, name: bytes, value: bytes) -> None:
        name = name.lower()
        valued = _VALUED.get(name)
        if valued is not None:
            self.plain &= valued not in self.headers and bool(value) and not value.translate(None, _TEXT)
            self.plain &= value == value.strip()
            if valued is CONTENT_TYPE and value != b"application/json" and _ODD_TYPE.search(value):
                self.plain = False
            self.headers[valued] = value.decode("latin-1")
        elif name == b"host":
            self.hosts += 1
            self.headers[HOST] = value.decode("latin-1")
            if value.translate(None, HOST_BYTES):
                self.plain = False
        elif name == b"content-length":
            self.plain &= self.content_length is None and value.isdigit()
            self.content_length = int(value) if self.plain else 0
        elif name == b"connection":
            self.connections += 1
            self.plain &= self.connections == 1 and value.lower() in _CONNECTION
        elif name in _OTHER:
            self.plain = False

    def on_headers_complete(self) -> None:
        assert self.parser is not None, "only the parser calls this"
        self.complete = True
        self.keep_alive = self.parser.should_keep_alive()  # at the message's end it has forgotten


def _parse(raw: bytes) -> Head | None:
    listener = _Listener()
    parser = listener.parser = httptools.HttpRequestParser(listener)
    try:
        parser.feed_data(raw)
    except (httptools.HttpParserError, httptools.HttpParserUpgrade):
        return None
    finally:
        listener.parser = None  # each holds the other, and nobody should need the collector for a head
    minor_version = _VERSIONS.get(parser.get_http_version())
    if not (listener.plain and listener.complete) or minor_version is None:
        return None
    name, target = parser.get_method().decode("ascii"), listener.target
    if target.translate(None, _GRAPHIC) or b"#" in target:
        return None
    method = _method(name, target.decode("ascii"))
    content_length = listener.content_length or 0
    takes_body = ROUTED.get((name, target.partition(b"?")[0])) if method is None else method.takes_body
    if takes_body is None or (content_length and not takes_body):
        return None
    if listener.hosts != 1 and (listener.hosts or minor_version):
        return None  # HTTP/1.1 names its host, once (RFC 9112 §3.2)
    if (method is COMMAND or method is None) and not _CONDITIONS.isdisjoint(listener.headers):
        return None
    return Head(
        name,
        method,
        target.decode("ascii"),
        listener.headers,
        content_length,
        keep_alive=listener.keep_alive,
        minor_version=minor_version,
    )


def _method(name: str, target: str) -> Method | None:
    if target.startswith(KEY_PREFIX):
        return BY_KEY.get(name)
    path = target.partition("?")[0]
    if name == "POST" and path == COMMAND_TARGET:
        return COMMAND
    return WATCH if name == "GET" and path == WATCH_TARGET else None
