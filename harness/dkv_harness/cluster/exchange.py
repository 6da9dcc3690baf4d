"""One HTTP exchange with a node, and the same with many nodes at once. Only the standard library: it starts fast."""

from __future__ import annotations

import http.client
import json
import select
import ssl
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Any

from dkv_harness.cluster.awake_clock import is_heard

BODY_BYTES_MAX = 8 << 20
"""More than any operations reply; protects the harness from a stranger on the node's port."""
PARALLEL_MAX = 32


class Unanswered(Exception):
    """No (whole, sensible) reply: refused, cut, timed out. ``sent``: the request may have reached the node."""

    def __init__(self, why: str, *, sent: bool) -> None:
        super().__init__(why)
        self.sent = sent


@dataclass(frozen=True, slots=True)
class Reply:
    """``body``: the JSON document, None if there was none. Header names in lower case."""

    status: int
    body: Any
    headers: dict[str, str] = field(default_factory=dict)

    @property
    def error(self) -> str:
        """The node's own sentence about why it refused."""
        if isinstance(self.body, dict) and "error" in self.body:
            return f"{self.body['error']} ({self.body.get('code', self.status)})"
        return f"status {self.status}"


@dataclass(frozen=True, slots=True)
class Credentials:
    """What a cluster wants of its callers: TLS if there is a ``ca`` to trust, and a ``token`` if there is one."""

    ca: Path | None = None
    token: str | None = field(default=None, repr=False)

    @property
    def scheme(self) -> str:
        return "http" if self.ca is None else "https"

    @property
    def headers(self) -> dict[str, str]:
        return {} if self.token is None else {"Authorization": f"Bearer {self.token}"}

    def context(self) -> ssl.SSLContext | None:
        return None if self.ca is None else _trusting(self.ca.read_text())

    def connection(self, address: str, timeout_s: float) -> http.client.HTTPConnection:
        """A connection to ``host:port`` that is not open yet."""
        if self.ca is None:
            return http.client.HTTPConnection(address, timeout=timeout_s)
        return http.client.HTTPSConnection(address, timeout=timeout_s, context=self.context())


ANONYMOUS = Credentials()


@lru_cache(maxsize=8)
def _trusting(authority: str) -> ssl.SSLContext:
    from dkv.runtime.certificates import trusting  # Only a cluster with TLS pays for this import.

    return trusting(pem=authority)


class KeptConnections:
    """One idle connection for each URL, for any number of threads. A TLS handshake costs each side milliseconds."""

    def __init__(self) -> None:
        self._idle: dict[str, http.client.HTTPConnection] = {}

    def take(self, url: str) -> http.client.HTTPConnection | None:
        """None if there is none, or if the node has closed it meanwhile."""
        if (connection := self._idle.pop(url, None)) is None:
            return None
        poll = select.poll()
        poll.register(connection.sock, select.POLLIN)
        if poll.poll(0):
            connection.close()
            return None
        return connection

    def keep(self, url: str, connection: http.client.HTTPConnection) -> bool:
        """Whether it is kept; if not, the caller closes it."""
        return connection.sock is not None and self._idle.setdefault(url, connection) is connection

    def close(self) -> None:
        while self._idle:
            self._idle.popitem()[1].close()


def exchange(
    address: str,
    method: str,
    path: str,
    body: Any = None,
    timeout_s: float = 1.0,
    headers: Mapping[str, str] | None = None,
    credentials: Credentials = ANONYMOUS,
    kept: KeptConnections | None = None,
) -> Reply:
    """Ask the node at ``host:port``. ``timeout_s`` holds for each wait on the socket. Raises Unanswered."""
    connection = (kept.take(address + path) if kept else None) or credentials.connection(address, timeout_s)
    sent = is_kept = False
    try:
        if connection.sock is None:
            connection.connect()
        connection.sock.settimeout(timeout_s)
        sent = True
        payload = None if body is None else json.dumps(body)
        kind = {"Content-Type": "application/json"} if payload else {}
        connection.request(method, path, payload, {**credentials.headers, **(headers or {}), **kind})
        if not is_heard(connection.sock, timeout_s):
            raise TimeoutError(f"no answer within {timeout_s:g} s")
        response = connection.getresponse()
        text = response.read(BODY_BYTES_MAX)
        is_kept = kept is not None and response.isclosed() and kept.keep(address + path, connection)
        return Reply(response.status, _json(text), {name.lower(): value for name, value in response.getheaders()})
    except (OSError, http.client.HTTPException) as error:
        raise Unanswered(f"{address}: {error or type(error).__name__}", sent=sent) from error
    finally:
        if not is_kept:
            connection.close()


def get_all(
    requests: Iterable[tuple[str, str]], timeout_s: float, credentials: Credentials = ANONYMOUS
) -> list[Reply | None]:
    """GET each (address, path) at the same time: a paused node must not hold up the others. None: no answer."""
    return exchange_all(((address, "GET", path, None) for address, path in requests), timeout_s, credentials)


def exchange_all(
    requests: Iterable[tuple[str, str, str, Any]],
    timeout_s: float,
    credentials: Credentials = ANONYMOUS,
    kept: KeptConnections | None = None,
) -> list[Reply | None]:
    """Each (address, method, path, body) at the same time, as ``get_all``."""

    def ask(request: tuple[str, str, str, Any]) -> Reply | None:
        try:
            return exchange(*request, timeout_s=timeout_s, credentials=credentials, kept=kept)
        except Unanswered:
            return None

    wanted = list(requests)
    if not wanted:
        return []
    with ThreadPoolExecutor(min(PARALLEL_MAX, len(wanted))) as pool:
        return list(pool.map(ask, wanted))


def _json(text: bytes) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        return None
