"""Which web pages may use this node from a browser: CORS, as the Fetch standard has it. Pure.

Law: a page is let in only if somebody named its origin, or said ``*``; without that no header of CORS is ever sent.
What a browser may send and read is the same for all of them: nothing here rests on cookies, so none are allowed.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from dkv.api.exchange import (
    AUTHORIZATION,
    CLUSTER,
    CONTENT_TYPE,
    IDEMPOTENCY_KEY,
    IF_MATCH,
    IF_NONE_MATCH,
    MIN_INDEX,
    ORIGIN,
    REQUEST_ID,
    TIMEOUT,
    Exchange,
)
from dkv.api.response import Response

ANY: Final = "*"
KEPT_S: Final = 600
"""For a browser to remember what it was allowed: as long as the most patient of them let it be kept."""

_METHOD: Final = "Access-Control-Request-Method"
_SENT: Final = ", ".join(
    (
        AUTHORIZATION,
        CLUSTER,
        CONTENT_TYPE,
        IDEMPOTENCY_KEY,
        IF_MATCH,
        IF_NONE_MATCH,
        "Last-Event-ID",
        MIN_INDEX,
        TIMEOUT,
        REQUEST_ID,
    )
)
_READ: Final = (
    "Allow, ETag, Retry-After, X-DKV-Effective-Level, X-DKV-Index, X-DKV-Leader, X-DKV-Node, X-DKV-Revision, "
    "X-DKV-Term, X-Request-Id, X-DKV-Cluster"
)
"""What a script may look at, beside what it always may."""


class Cors:
    """The pages that one node lets in."""

    def __init__(self, origins: Collection[str]) -> None:
        """``origins``: as of ``dkv.addresses.parse_origin``."""
        self._origins = frozenset(origins)
        self._any = ANY in self._origins

    def admits(self, exchange: Exchange) -> bool:
        """Whether it comes from such a page."""
        if not self._origins:
            return False
        origin = exchange.headers.get(ORIGIN)
        return origin is not None and (self._any or origin in self._origins)

    def mark(self, exchange: Exchange, response: Response) -> None:
        """Let the page read the reply, whatever it is."""
        if self._origins and self.admits(exchange):
            allowed = ANY if self._any else f"{exchange.headers[ORIGIN]}\r\nVary: Origin"
            response.head += f"Access-Control-Allow-Origin: {allowed}\r\nAccess-Control-Expose-Headers: {_READ}\r\n"

    def permission(self, allow: str) -> str:
        """Header lines for a browser that asks first (a preflight); ``allow``: the resource's methods.

        ``Private-Network``: nodes mostly have private addresses, for which some browsers want another word.
        """
        return (
            f"Access-Control-Allow-Methods: {allow}\r\nAccess-Control-Allow-Headers: {_SENT}\r\n"
            f"Access-Control-Allow-Private-Network: true\r\nAccess-Control-Max-Age: {KEPT_S}\r\n"
        )


def asks_first(exchange: Exchange) -> bool:
    """Whether this is a browser's question before the request itself."""
    return exchange.method == "OPTIONS" and ORIGIN in exchange.headers and _METHOD in exchange.headers
