"""Replaces the nodes' addresses in the replies of one connection with the application's proxy addresses. No I/O.

Clients learn node addresses only from the ``Location`` header and from JSON fields called ``rest``, so only these are
rewritten.

Invariant: the user's stored data is never changed. In a JSON reply, stored keys and values are strings whose quotes are
escaped, so their text cannot be mistaken for a ``rest`` field. Raw values, backups and watches are not searched,
because their content type is not ``application/json``.
"""

import re
from collections import deque
from collections.abc import Callable, Iterator
from typing import NamedTuple

from dkv.client.kernel import foreign_nodes, marks
from dkv.client.requests.protocol import REPLY_BYTES_MAX
from dkv_harness.cluster.applications.framing import CONTENT_LENGTH, UNTIL_CLOSED, NotHttp, Splitter

_STATUS = re.compile(rb"HTTP/1\.\d (\d{3})")
_JSON = re.compile(rb"\r\ncontent-type:[ \t]*application/json", re.IGNORECASE)
_LOCATION = re.compile(rb"(\r\nlocation:[ \t]*https?://)([^/\r]+)", re.IGNORECASE)
_REST_FIELD = re.compile(rb'("rest"(?<!\\"rest"): ?")([^"]+)')
_BEFORE_A_WRITE = (foreign_nodes.PING_PATH.encode(), marks.PATH.encode())
_HAS_EXAMPLES = b"/openapi.json"
_WITHOUT_BODY = (204, 304)
_REDIRECT = 307


class Untranslatable(Exception):
    """Raised if a reply contains a node address, ``args[0]``, for which the application has no proxy address."""


class Request(NamedTuple):
    """The start of a request's first line."""

    method: bytes = b""
    target: bytes = b""


class ReplyPart(NamedTuple):
    """A part of a node's reply, with the node addresses in it replaced by proxy addresses.

    ``is_preliminary`` marks a reply that a client needs before it can send its real request. This is a redirect, a 100
    Continue, or the reply to a query that dkv's clients send before a write. If a fault dropped such a reply, the write
    would never reach the leader. ``is_first`` marks the part that has the reply's head.
    """

    data: bytes
    is_preliminary: bool
    request: Request
    is_first: bool


class Translator:
    """Parses the requests on one connection, and replaces the node addresses in the replies with proxy addresses.

    The function ``translate`` converts one address, and may raise Untranslatable.
    """

    def __init__(self, translate: Callable[[str], str]) -> None:
        self._translate = translate
        self._requests: Splitter | None = Splitter()
        self._replies = Splitter()
        self._unanswered: deque[Request] = deque()
        self._answered = Request()
        self._is_preliminary = False
        self._json_head = b""
        """The HTTP head of the JSON reply that is being buffered.

        The head cannot be forwarded until the length of the translated body is known.
        """
        self._json_bytes = 0
        self._json = bytearray()

    def note_sent(self, data: bytes) -> None:
        """Parse bytes that the application has sent, to keep track of its requests.

        Invalid HTTP raises no error here, because rejecting it is left to the node.
        """
        if self._requests is None:
            return
        try:
            for piece in self._requests.feed(data):
                if piece.is_head:
                    self._unanswered.append(Request(*piece.data.split(maxsplit=2)[:2]))
                    self._requests.expect_body(piece.data, 0)
        except NotHttp:
            self._requests = None

    def translated(self, data: bytes) -> Iterator[ReplyPart]:
        """Take bytes received from the node, and yield the reply parts to forward, with node addresses replaced.

        Raises NotHttp if the bytes are not valid HTTP, and Untranslatable if they contain an unknown node address.
        """
        for piece in self._replies.feed(data):
            is_first = piece.is_head or bool(self._json_head)
            ready = self._on_head(piece.data) if piece.is_head else self._on_body(piece.data)
            if ready:
                yield ReplyPart(ready, self._is_preliminary, self._answered, is_first)

    def _on_head(self, head: bytes) -> bytes:
        if (found := _STATUS.match(head)) is None:
            raise NotHttp("a reply has no status")
        status = int(found[1])
        if status < 200:
            self._is_preliminary = True
            return head
        request = self._unanswered.popleft() if self._unanswered else Request()
        self._answered = request
        self._is_preliminary = status == _REDIRECT or request.target in _BEFORE_A_WRITE
        head = _LOCATION.sub(self._replace, head)
        if request.method == b"HEAD" or status in _WITHOUT_BODY:
            return head
        self._replies.expect_body(head, UNTIL_CLOSED)
        if not _JSON.search(head) or request.target.startswith(_HAS_EXAMPLES):
            return head
        length = CONTENT_LENGTH.search(head)
        if length is None or int(length[2]) > REPLY_BYTES_MAX:
            raise NotHttp(f"a JSON reply does not announce a length of up to {REPLY_BYTES_MAX} bytes")
        self._json_head = head
        self._json_bytes = int(length[2])
        return self._on_body(b"")

    def _on_body(self, data: bytes) -> bytes:
        if not self._json_head:
            return data
        self._json += data
        if len(self._json) < self._json_bytes:
            return b""
        body = _REST_FIELD.sub(self._replace, bytes(self._json))
        head = CONTENT_LENGTH.sub(lambda found: b"%b%d" % (found[1], len(body)), self._json_head)
        self._json_head = b""
        self._json.clear()
        return head + body

    def _replace(self, found: re.Match[bytes]) -> bytes:
        return found[1] + self._translate(found[2].decode("latin-1")).encode("latin-1")
