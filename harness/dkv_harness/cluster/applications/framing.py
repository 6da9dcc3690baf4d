"""Splits a stream of HTTP/1 messages into heads and bodies, without changing a byte. No I/O.

The library httptools is unsuitable for this. It discards framing bytes such as chunk sizes, and cannot be told that a
reply to HEAD has no body.
"""

import re
import sys
from collections.abc import Iterator
from enum import Enum
from typing import NamedTuple

HEAD_BYTES_MAX = 1 << 20
"""The maximum size of an HTTP message head, or of one line in a chunked body. Nodes accept and send far less."""
UNTIL_CLOSED = sys.maxsize
"""The placeholder for the length of an HTTP body that continues until the connection is closed."""

CONTENT_LENGTH = re.compile(rb"(\r\ncontent-length:[ \t]*)(\d{1,18})", re.IGNORECASE)
_CHUNKED = re.compile(rb"\r\ntransfer-encoding:[ \t]*chunked", re.IGNORECASE)
_CHUNK_SIZE = re.compile(rb"[0-9a-fA-F]{1,15}")
_CRLF = b"\r\n"


class NotHttp(Exception):
    """Raised if the byte stream cannot be parsed as HTTP any further."""


class Piece(NamedTuple):
    """A piece of an HTTP stream: a whole message head, or a part of a body together with its framing bytes."""

    data: bytes
    is_head: bool = False


class _Next(Enum):
    HEAD = "head"
    CHUNK_SIZE = "chunk size"
    TRAILER = "trailer"


class Splitter:
    """Splits the bytes of one direction of an HTTP connection into message heads and parts of bodies.

    A message is taken to have a body only if the caller calls ``expect_body`` after receiving its head.
    """

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._body_left_bytes = 0
        self._next = _Next.HEAD

    def feed(self, data: bytes) -> Iterator[Piece]:
        """Add received bytes, and yield the pieces that they complete. Raises NotHttp."""
        self._buffer += data
        while self._buffer and (piece := self._next_piece()) is not None:
            yield piece

    def expect_body(self, head: bytes, default_bytes: int) -> None:
        """Declare that a body follows ``head``, the message head that ``feed`` has just yielded.

        The body is chunked or has a length as the headers say. If they say neither, its length is ``default_bytes``.
        """
        if _CHUNKED.search(head):
            self._next = _Next.CHUNK_SIZE
        elif length := CONTENT_LENGTH.search(head):
            self._body_left_bytes = int(length[2])
        else:
            self._body_left_bytes = default_bytes

    def _next_piece(self) -> Piece | None:
        if self._body_left_bytes:
            data = self._take(self._body_left_bytes)
            self._body_left_bytes -= len(data)
            return Piece(data)
        is_head = self._next is _Next.HEAD
        data = self._take_through(2 * _CRLF if is_head else _CRLF)
        if not data:
            return None
        if self._next is _Next.CHUNK_SIZE:
            self._begin_chunk(data)
        elif data == _CRLF:
            self._next = _Next.HEAD
        return Piece(data, is_head)

    def _begin_chunk(self, line: bytes) -> None:
        if (size := _CHUNK_SIZE.match(line)) is None:
            raise NotHttp("a chunk has no size")
        if size_bytes := int(size[0], 16):
            self._body_left_bytes = size_bytes + len(_CRLF)
        else:
            self._next = _Next.TRAILER

    def _take_through(self, end: bytes) -> bytes:
        """Remove and return the buffered bytes up to and including ``end``. Return no bytes if ``end`` has
        not arrived.
        """
        if (place := self._buffer.find(end)) >= 0:
            return self._take(place + len(end))
        if len(self._buffer) > HEAD_BYTES_MAX:
            raise NotHttp(f"a {self._next.value} exceeds {HEAD_BYTES_MAX} bytes")
        return b""

    def _take(self, count: int) -> bytes:
        data = bytes(self._buffer[:count])
        del self._buffer[:count]
        return data
