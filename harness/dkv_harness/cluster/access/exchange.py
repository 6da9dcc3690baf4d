"""``exchange`` is a blocking HTTP client: it sends a request to a node and returns the whole reply.

It is used for every request that is not part of a generated load: by the subcommands, for status polls, and for a load
test's own queries. It needs only the standard library, so that commands start fast.

Generated load uses other clients, each suited to its caller's concurrency model: ``generators.link`` (callbacks),
``bench.wires.http1`` (no I/O), ``systems.connections`` (coroutines) and ``load.clients.connection`` (greenlets).
"""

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
from typing import Any, Protocol

from dkv_harness.runtime.awake_clock import is_heard
lazy from dkv.runtime.certificates import trusting

ADVICE_AS_COMMANDS = {
    "POST /leave to it, or transfer its leadership first": "use `dkv-harness leave`, or `dkv-harness transfer` first",
    "GET /nodes lists": "`dkv-harness status` lists",
}
"""Text replacements for a node's error messages. They turn advice to send an HTTP request into advice to run the
equivalent ``dkv-harness`` command.
"""

BODY_BYTES_MAX = 8 << 20
"""The default size limit of a reply. Every status reply fits.

The limit protects against an endless reply from another program that has taken the node's port.
"""
PARALLEL_MAX = 32


class Unanswered(Exception):
    """Raised if no complete reply arrived. ``sent`` is true if the request may have reached the node."""

    def __init__(self, why: str, *, sent: bool) -> None:
        super().__init__(why)
        self.sent = sent


@dataclass(frozen=True, slots=True)
class Reply:
    """An HTTP reply. ``body`` is the decoded JSON, or None. The names in ``headers`` are in lower case."""

    status: int
    body: Any
    headers: dict[str, str] = field(default_factory=dict)
    raw: bytes = field(default=b"", repr=False)
    """The undecoded body."""

    @property
    def error(self) -> str:
        """The error message in the reply, or the status code if the reply has no message.

        Advice to send an HTTP request is replaced with the equivalent ``dkv-harness`` command.
        """
        if not isinstance(self.body, dict) or "error" not in self.body:
            return f"status {self.status}"
        message = str(self.body["error"])
        for request, command in ADVICE_AS_COMMANDS.items():
            message = message.replace(request, command)
        return f"{message} ({self.body.get('code', self.status)})"


class Caller(Protocol):
    """The credentials that ``exchange`` needs: the headers to send, and the TLS context if the cluster uses TLS."""

    @property
    def headers(self) -> dict[str, str]: ...

    def context(self) -> ssl.SSLContext | None: ...


@dataclass(frozen=True, slots=True)
class Credentials:
    """What a caller needs for a cluster: the ``ca`` to trust if it uses TLS, and a ``token`` if it uses tokens."""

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
        """Return a connection to ``address`` (``host:port``) that is not open yet."""
        return _connection(address, timeout_s, self.context())


ANONYMOUS = Credentials()


def _connection(address: str, timeout_s: float, tls: ssl.SSLContext | None) -> http.client.HTTPConnection:
    if tls is None:
        return http.client.HTTPConnection(address, timeout=timeout_s)
    return http.client.HTTPSConnection(address, timeout=timeout_s, context=tls)


@lru_cache(maxsize=8)
def _trusting(authority: str) -> ssl.SSLContext:
    return trusting(pem=authority)


class KeptConnections:
    """A thread-safe pool of idle connections, by address. Reuse saves TLS handshakes, which take milliseconds.

    The pool needs no size limit: for each address, it holds no more connections than were once in use at the same time.
    """

    def __init__(self) -> None:
        self._idle: dict[str, list[http.client.HTTPConnection]] = {}
        self._is_closed = False
        self._lock = threading.Lock()

    def take(self, address: str) -> http.client.HTTPConnection | None:
        """Return an idle connection, or None if there is none or the node has closed it meanwhile."""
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
        """Put a connection into the pool. If the connection or the pool is closed, return False instead.

        After False, the caller has to close the connection.
        """
        with self._lock:
            if is_kept := connection.sock is not None and not self._is_closed:
                self._idle.setdefault(address, []).append(connection)
        return is_kept

    def close(self) -> None:
        """Close the idle connections, without waiting. One that is in use is closed when its exchange ends."""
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
    credentials: Caller = ANONYMOUS,
    kept: KeptConnections | None = None,
    bytes_max: int = BODY_BYTES_MAX,
) -> Reply:
    """Send a request to ``address``, and return the reply.

    The address is ``host:port``, or ``host:port/prefix`` if a proxy serves the node under a path. ``timeout_s`` applies
    to each socket operation separately. Raises Unanswered, with the connection's error as its ``__cause__``.
    """
    authority, slash, prefix = address.partition("/")
    try:
        connection = (kept.take(address) if kept else None) or _connection(authority, timeout_s, credentials.context())
    except http.client.InvalidURL as error:
        raise Unanswered(f"{address}: {error}", sent=False) from error
    sent = is_kept = False
    try:
        if connection.sock is None:
            connection.connect()
        connection.sock.settimeout(timeout_s)
        sent = True
        payload = None if body is None else json.dumps(body)
        kind = {"Content-Type": "application/json"} if payload else {}
        connection.request(method, slash + prefix + path, payload, {**credentials.headers, **(headers or {}), **kind})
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
    requests: Iterable[tuple[str, str]],
    timeout_s: float,
    credentials: Caller = ANONYMOUS,
    kept: KeptConnections | None = None,
) -> list[Reply | None]:
    """Send a GET to each (address, path), and return the replies, with None for each request that got none.

    The requests run in parallel, so that a paused node does not delay the others.
    """
    return exchange_all(((address, "GET", path, None) for address, path in requests), timeout_s, credentials, kept)


def exchange_all(
    requests: Iterable[tuple[str, str, str, Any]],
    timeout_s: float,
    credentials: Caller = ANONYMOUS,
    kept: KeptConnections | None = None,
) -> list[Reply | None]:
    """Send each (address, method, path, body) in parallel. None stands for no reply."""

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
    """Return the JSON object in a reply with status 200, or else an empty mapping.

    The result is also empty if a field differs from its value in ``expected``. Callers check the pid in this way,
    because another process may have taken the node's port.
    """
    if reply is None or reply.status != 200 or not isinstance(reply.body, dict):
        return {}
    return reply.body if all(reply.body.get(key) == value for key, value in expected.items()) else {}


def _json(text: bytes) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        return None
