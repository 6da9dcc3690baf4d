"""``exchange`` is the testbed's one blocking HTTP client: it sends a request to a node and returns the whole reply.

The verbs, the observer, the live views and the backups of a chaos run use it, alone or for many nodes at once. It needs
only the standard library, so that commands start fast.
"""

from __future__ import annotations

import http.client
import json
import select
import ssl
import threading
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
    raw: bytes = field(default=b"", repr=False)
    """The body as it came."""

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
    """Idle connections by address, for any number of threads. A TLS handshake costs each side milliseconds.

    An address has at most as many as were in use at one time.
    """

    def __init__(self) -> None:
        self._idle: dict[str, list[http.client.HTTPConnection]] = {}
        self._is_closed = False
        self._lock = threading.Lock()

    def take(self, address: str) -> http.client.HTTPConnection | None:
        """None if there is none, or if the node has closed it meanwhile."""
        with self._lock:
            if not self._idle.get(address):
                return None
            connection = self._idle[address].pop()
        poll = select.poll()
        poll.register(connection.sock, select.POLLIN)
        if poll.poll(0):
            connection.close()
            return None
        return connection

    def keep(self, address: str, connection: http.client.HTTPConnection) -> bool:
        """Whether it is kept; if not, the caller closes it."""
        with self._lock:
            if is_kept := connection.sock is not None and not self._is_closed:
                self._idle.setdefault(address, []).append(connection)
        return is_kept

    def close(self) -> None:
        """Never waits: a connection that is in use is closed when its exchange ends."""
        with self._lock:
            self._is_closed = True
            while self._idle:
                for connection in self._idle.popitem()[1]:
                    connection.close()


def exchange(
    address: str,
    method: str,
    path: str,
    body: Any = None,
    timeout_s: float = 1.0,
    headers: Mapping[str, str] | None = None,
    credentials: Credentials = ANONYMOUS,
    kept: KeptConnections | None = None,
    bytes_max: int = BODY_BYTES_MAX,
) -> Reply:
    """Ask the node at ``host:port``. ``timeout_s`` holds for each wait on the socket. Raises Unanswered."""
    connection = (kept.take(address) if kept else None) or credentials.connection(address, timeout_s)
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
        with response:
            raw = response.read(bytes_max)
            if len(raw) == bytes_max:
                raise http.client.HTTPException(f"the reply has {bytes_max} bytes or more")
            if response.length:
                raise http.client.IncompleteRead(raw, response.length)
        is_kept = kept is not None and kept.keep(address, connection)
        return Reply(response.status, _json(raw), {name.lower(): value for name, value in response.getheaders()}, raw)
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


def body_of(reply: Reply | None, **expected: Any) -> Mapping[str, Any]:
    """The JSON object of a reply with status 200, else an empty one.

    It is empty too unless its fields have the ``expected`` values: another process may have got the node's port.
    """
    if reply is None or reply.status != 200 or not isinstance(reply.body, dict):
        return {}
    return reply.body if all(reply.body.get(key) == value for key, value in expected.items()) else {}


def _json(text: bytes) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        return None
