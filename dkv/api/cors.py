"""Which web pages may use this node from a browser. The server asks before and after each request. Pure.

A browser hides an answer from a page of another origin unless the node says otherwise (CORS, of the Fetch standard),
but it still sends that page's forms and simple requests. So the node itself refuses changes from such a page. A page
whose own name was made to resolve to the node (DNS rebinding) passes for the same origin, and only ``Host`` tells.

Invariant: a page is let in only if somebody named its origin, or said ``*``; without that no header of CORS is ever
sent. What a browser may send and read is the same for all of them: nothing here rests on cookies, so none are allowed.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from dkv.api.exchange import (
    AUTHORIZATION,
    CLUSTER,
    CONTENT_TYPE,
    FETCH_SITE,
    HOST,
    IDEMPOTENCY_KEY,
    IF_MATCH,
    IF_NONE_MATCH,
    KEEPS_TOKEN,
    MARK,
    MIN_INDEX,
    ORIGIN,
    REQUEST_ID,
    TIMEOUT,
    Exchange,
)
from dkv.api.response import Response
from dkv.errors import Forbidden
from dkv.protocol.addresses import host_in, is_name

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
        KEEPS_TOKEN,
        "Last-Event-ID",
        MARK,
        MIN_INDEX,
        TIMEOUT,
        REQUEST_ID,
    )
)
_READ: Final = (
    "Allow, ETag, Location, Retry-After, WWW-Authenticate, X-DKV-Cluster, X-DKV-Effective-Level, X-DKV-Heartbeat, "
    "X-DKV-Index, X-DKV-Leader, X-DKV-Mark, X-DKV-Node, X-DKV-Revision, X-DKV-Shards, X-DKV-Term, X-Request-Id"
)
"""What a script may look at, beside what it always may."""

_SAFE: Final = frozenset({"GET", "HEAD", "OPTIONS"})
_OWN: Final = frozenset({"same-origin", "none"})
"""Of ``Sec-Fetch-Site``: the node's own page, or the user's own deed, such as a typed address."""


class Cors:
    """The pages that one node lets in."""

    def __init__(self, origins: Collection[str], hosts: Collection[str] = ()) -> None:
        """``origins``: as of ``dkv.protocol.addresses.parse_origin``. ``hosts``: the names under which the node may be
        asked, as of ``dkv.protocol.addresses.host_in``; none: any name."""
        self._hosts = frozenset(hosts)
        self._good_host = ""
        """The last ``Host`` that passed. Nearly all requests have the same."""
        self._origins = frozenset(origins)
        self._any = ANY in self._origins

    def admits(self, exchange: Exchange) -> bool:
        """Whether it comes from such a page."""
        if not self._origins:
            return False
        origin = exchange.headers.get(ORIGIN)
        return origin is not None and (self._any or origin in self._origins)

    def check(self, exchange: Exchange) -> None:
        """Raises ``Forbidden`` for a foreign name in ``Host``, and for a change by a page that is not let in."""
        headers = exchange.headers
        if self._hosts and (host := headers.get(HOST, "")) != self._good_host:
            self._check_host(host)
        if (ORIGIN in headers or FETCH_SITE in headers) and exchange.method not in _SAFE:
            self._check_origin(exchange)

    def _check_host(self, header: str) -> None:
        """An IP address passes, since nobody can make it lead elsewhere; so does no host, which no browser sends."""
        host = host_in(header)
        if host and host not in self._hosts and is_name(host):
            raise Forbidden(
                f"This node is not known by the name {host[:100]!r} (Host). Nothing was done; ask it by its IP "
                "address, or add that name to its --allowed-hosts."
            )
        self._good_host = header

    def _check_origin(self, exchange: Exchange) -> None:
        """Browsers send ``Sec-Fetch-Site`` only to loopback and over TLS, and ``Origin`` with every change."""
        site, origin = exchange.headers.get(FETCH_SITE), exchange.headers.get(ORIGIN, "")
        is_own = _is_of_host(origin, exchange.headers.get(HOST, "")) if site is None else site in _OWN
        if not is_own and not self.admits(exchange):
            raise Forbidden(
                f"A web page of another origin ({origin[:100]!r}) may change nothing here. Nothing was done; a node "
                "that is started with that origin in --cors-origin serves the page."
            )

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


def _is_of_host(origin: str, host: str) -> bool:
    """The scheme does not count, for a proxy may have ended TLS."""
    scheme, _, authority = origin.lower().partition("://")
    return bool(authority) and host.lower() in (authority, f"{authority}:{443 if scheme == 'https' else 80}")


def asks_first(exchange: Exchange) -> bool:
    """Whether this is a browser's question before the request itself."""
    return exchange.method == "OPTIONS" and ORIGIN in exchange.headers and _METHOD in exchange.headers
