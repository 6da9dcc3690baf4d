"""``Response`` is an HTTP reply as a load generator sees it, and ``usual_reply`` parses dkv's cheaply. Pure."""

import json
import re
from collections.abc import Mapping
from typing import Any, Final

from dkv import slots
from dkv.client.transport.http1 import ReplyReader
from dkv.protocol import invitations

READ_BYTES: Final = 64 * 1024

_USUAL: Final = re.compile(rb"HTTP/1\.1 ([2-5]\d\d) [^\r]*\r\nContent-Type: [^\r]*\r\nContent-Length: (\d{1,9})\r\n")
_INVITATION: Final = f"\r\n{invitations.HEADER}: ".encode()
_SHARDS: Final = f"\r\n{slots.HEADER}: ".encode()


class Response:
    """A reply, with the attributes that Locust's ``request`` listeners expect. ``status_code`` is 0 if none came."""

    __slots__ = ("_headers", "content", "error", "shards", "status_code")

    def __init__(
        self,
        status_code: int,
        content: bytes,
        headers: Mapping[str, str] | bytes,
        shards: str = "",
        error: BaseException | None = None,
    ) -> None:
        """Store an HTTP reply.

        ``headers`` is a mapping with lower-case names. It may instead be the raw bytes of the reply, from which the
        headers are parsed when they are first needed.
        """
        self.status_code = status_code
        self.content = content
        self._headers = headers
        self.shards = shards
        self.error = error

    @classmethod
    def of(cls, status_code: int, content: bytes, headers: Mapping[str, str]) -> Response:
        """Build a response from a parsed reply."""
        return cls(status_code, content, headers, headers.get(slots.HEADER.lower(), ""))

    @classmethod
    def failed(cls, error: BaseException) -> Response:
        """Build the response of a request that got no reply."""
        return cls(0, b"", {}, error=error)

    @property
    def headers(self) -> Mapping[str, str]:
        if not isinstance(self._headers, bytes):
            return _Headers(self._headers)
        reply = ReplyReader().feed(self._headers)
        return _Headers(reply.headers if reply else {})

    @property
    def invites(self) -> bool:
        """Whether the reply has the header that invites clients to send linearizable reads straight to the leader.

        A leader sends this header when it is idle. See ``dkv.protocol.invitations``.
        """
        if isinstance(self._headers, bytes):
            return self._headers.find(_INVITATION, 0, len(self._headers) - len(self.content)) >= 0
        return invitations.HEADER.lower() in self._headers

    @property
    def ok(self) -> bool:
        return 0 < self.status_code < 400

    @property
    def text(self) -> str:
        return self.content.decode(errors="replace")

    def json(self) -> Any:
        return json.loads(self.content)


class _Headers(dict[str, str]):
    """A dict of headers with case-insensitive lookup."""

    def __getitem__(self, name: str) -> str:
        return super().__getitem__(name.lower())

    def __contains__(self, name: object) -> bool:
        return super().__contains__(str(name).lower())

    def get(self, name: str, default: Any = None) -> Any:
        return super().get(name.lower(), default)


def usual_reply(data: bytes) -> Response | None:
    """A fast path for parsing a reply. Return None unless ``data`` is exactly one keep-alive reply in dkv's usual
    format.

    On None, the caller falls back to the full HTTP parser. That parser is slower: its callback for each header would
    take a fifth of a request's CPU time.
    """
    begun = _USUAL.match(data)
    if begun is None:
        return None
    status, length = begun.groups()
    body_at = data.find(b"\r\n\r\n") + 4
    if body_at < 4 or len(data) != body_at + int(length) or data.find(b"close", 0, body_at) >= 0:
        return None
    shards = ""
    if (shards_at := data.find(_SHARDS, 0, body_at)) >= 0:
        shards = data[shards_at + len(_SHARDS) : body_at].partition(b"\r")[0].decode("latin-1")
    return Response(200 if status == b"200" else int(status), data[body_at:], data, shards)
