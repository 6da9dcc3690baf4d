"""Decides which web pages may use this node from a browser. The server calls it before and after each request. Pure.

A browser hides a reply from a page of another origin unless the node allows it (CORS, in the Fetch standard). But the
browser still sends that page's forms and simple requests, so the node itself must refuse writes from such a page. A
page whose own host name was made to resolve to the node (DNS rebinding) counts as the same origin, and can be detected
only by the ``Host`` header.

Invariant: a page is *admitted* only if the operator has listed its origin or ``*``. Otherwise no CORS header is ever
sent. All admitted pages may send and read the same headers. dkv uses no cookies, so none are allowed.
"""

from collections.abc import Collection
from typing import Final

from dkv.api.exchange import (
    END_TO_END,
    FETCH_SITE,
    HOST,
    KEEPS_TOKEN,
    MORE,
    ORIGIN,
    PING,
    REQUEST_ID,
    TIMEOUT,
    Exchange,
)
from dkv.api.response import Response
from dkv.errors import Forbidden
from dkv.protocol.addresses import host_in, is_name

ANY: Final = "*"
KEPT_S: Final = 600
"""How long a browser may cache the answer to a preflight request. Some browsers allow no longer."""

_METHOD: Final = "Access-Control-Request-Method"
_ALLOWED_HEADERS: Final = ", ".join((*END_TO_END, KEEPS_TOKEN, "Last-Event-ID", MORE, PING, TIMEOUT, REQUEST_ID))
_EXPOSED_HEADERS: Final = (
    "Allow, ETag, Location, Retry-After, WWW-Authenticate, X-DKV-Cluster, X-DKV-Delayed, X-DKV-Effective-Level, "
    "X-DKV-Heartbeat, X-DKV-Index, X-DKV-Leader, X-DKV-Mark, X-DKV-Members, X-DKV-More, X-DKV-Node, X-DKV-Ping, "
    "X-DKV-Read-Here, X-DKV-Revision, X-DKV-Shards, X-DKV-Term, X-Request-Id"
)
"""The reply headers that a script may read, in addition to those that CORS always allows."""

_SAFE: Final = frozenset({"GET", "HEAD", "OPTIONS"})
_OWN: Final = frozenset({"same-origin", "none"})
"""The values of ``Sec-Fetch-Site`` for the node's own page, and for the user's own action, such as a typed address."""

_LOOPBACK_NAMES: Final = frozenset({"localhost.localdomain", "localhost4", "localhost6", "ip6-localhost"})
"""The names that the usual ``/etc/hosts`` files give the loopback address, besides ``localhost``."""
_RESERVED_DOMAINS: Final = (".localhost", ".internal")
"""Domains in which no one can register a name, so their hosts are safe from DNS rebinding.

For example, a container reaches its host as ``host.docker.internal``.
"""


class Cors:
    """One node's rules for origins and host names."""

    def __init__(self, origins: Collection[str], hosts: Collection[str] = (), own_hosts: Collection[str] = ()) -> None:
        """Store the allowed ``origins`` of web pages, and the host names under which the node may be addressed.

        ``hosts`` are the names that the operator has listed. If there are none, the node accepts ``own_hosts``, plus
        local names such as ``localhost``, which no foreign web page can have. If ``own_hosts`` is empty too, any name
        is accepted.

        The caller must have normalized ``origins`` with ``addresses.parse_origin``, and the names with
        ``addresses.host_in``.
        """
        self._hosts = frozenset(hosts or own_hosts)
        self._has_listed_hosts = bool(hosts)
        self._good_host = ""
        """The last ``Host`` header that passed the check. It is cached because nearly all requests have the same
        one.
        """
        self._origins = frozenset(origins)
        self._any = ANY in self._origins

    def admits(self, exchange: Exchange) -> bool:
        """Whether the request comes from a page whose origin is admitted."""
        if not self._origins:
            return False
        origin = exchange.headers.get(ORIGIN)
        return origin is not None and (self._any or origin in self._origins)

    def check(self, exchange: Exchange) -> None:
        """Raise ``Forbidden`` for an unknown name in ``Host``, or for a write by a page whose origin is not allowed."""
        headers = exchange.headers
        if self._hosts and (host := headers.get(HOST, "")) != self._good_host and self._limits_host(exchange):
            self._check_host(host)
        if (ORIGIN in headers or FETCH_SITE in headers) and exchange.method not in _SAFE:
            self._check_origin(exchange)

    def _limits_host(self, exchange: Exchange) -> bool:
        """Whether the ``Host`` header of this request must be checked.

        Over TLS the browser already compares the name with the certificate, so the header is checked only if the
        operator has listed the allowed hosts.
        """
        return self._has_listed_hosts or exchange.scheme != "https"

    def _check_host(self, header: str) -> None:
        """Raise ``Forbidden`` if the ``Host`` header has an unknown name.

        An IP address is accepted, because DNS rebinding needs a name. So is an empty host, which no browser sends.
        """
        host = host_in(header)
        if host and not self._is_known(host) and is_name(host):
            raise Forbidden(
                f"The Host header {host[:100]!r} is not allowed at this node, because a web page could use a foreign "
                "name to reach its keys. Nothing was done; use the node's IP address, or add that name to its "
                "--allowed-hosts."
            )
        self._good_host = header

    def _is_known(self, host: str) -> bool:
        if host in self._hosts:
            return True
        return not self._has_listed_hosts and (host in _LOOPBACK_NAMES or host.endswith(_RESERVED_DOMAINS))

    def _check_origin(self, exchange: Exchange) -> None:
        """Raise ``Forbidden`` if the request comes from a web page whose origin is neither this node nor an allowed
        one.

        The header ``Sec-Fetch-Site`` decides if it is present, but browsers send it only to loopback addresses and over
        TLS. Otherwise ``Origin``, which browsers send with every write, is compared with ``Host``.
        """
        site = exchange.headers.get(FETCH_SITE)
        origin = exchange.headers.get(ORIGIN, "")
        is_own = _is_of_host(origin, exchange.headers.get(HOST, "")) if site is None else site in _OWN
        if not is_own and not self.admits(exchange):
            raise Forbidden(
                f"A web page of another origin ({origin[:100]!r}) is not allowed to make changes. Nothing was done; "
                "to allow it, start the node with that origin in --cors-origin."
            )

    def add_headers(self, exchange: Exchange, response: Response) -> None:
        """Add the headers that let an admitted page read the reply, even an error."""
        if self._origins and self.admits(exchange):
            allowed = ANY if self._any else f"{exchange.headers[ORIGIN]}\r\nVary: Origin"
            response.head += (
                f"Access-Control-Allow-Origin: {allowed}\r\nAccess-Control-Expose-Headers: {_EXPOSED_HEADERS}\r\n"
            )

    def permission(self, allow: str) -> str:
        """Return the header lines that answer a preflight request. ``allow`` lists the resource's methods.

        Nodes usually have private addresses, for which some browsers require the ``Private-Network`` header.
        """
        return (
            f"Access-Control-Allow-Methods: {allow}\r\nAccess-Control-Allow-Headers: {_ALLOWED_HEADERS}\r\n"
            f"Access-Control-Allow-Private-Network: true\r\nAccess-Control-Max-Age: {KEPT_S}\r\n"
        )


def _is_of_host(origin: str, host: str) -> bool:
    """Whether ``origin`` names this ``Host``. The scheme is ignored, since a proxy may have terminated TLS."""
    scheme, _, authority = origin.lower().partition("://")
    return bool(authority) and host.lower() in (authority, f"{authority}:{443 if scheme == 'https' else 80}")


def is_preflight(exchange: Exchange) -> bool:
    """Whether the request is a browser's preflight."""
    return exchange.method == "OPTIONS" and ORIGIN in exchange.headers and _METHOD in exchange.headers
