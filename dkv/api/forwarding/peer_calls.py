"""A node's own HTTP requests to other nodes.

``PeerCalls`` calls another node's API, for example to join or to leave. ``Egress`` has the settings for all HTTP
requests that this node sends, including those that it forwards or relays for clients.

Invariant: an error reply is raised as the ``DkvError`` that its code names. A request that the other node may have
received, but did not answer, has the outcome ``unknown``.
"""

from __future__ import annotations

import asyncio
import io
import socket
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

import aiohttp
import msgspec
from yarl import URL

from dkv.api.exchange import AUTHORIZATION, KEEPS_TOKEN, TIMEOUT
from dkv.errors import InternalError, Timeout, UnknownOutcome, Unreachable
from dkv.protocol.error_body import parse_error
from dkv.runtime.certificates import Certificates, explain
from dkv.runtime.clock import Clock


@dataclass(frozen=True, slots=True)
class Egress:
    """How this node's requests to other nodes are sent.

    - ``source``: the local address to connect from, or None for the kernel's choice.
    - ``passage``: for injected faults. ``passage(rest)`` returns once the node at that REST address can be reached.
    - ``certificates``: set if the cluster uses TLS.
    - ``root_tokens``: returns the root tokens, the first of which authenticates this node.
    """

    source: tuple[str, int] | None = None
    passage: Callable[[str], Awaitable[None]] | None = None
    certificates: Certificates | None = None
    root_tokens: Callable[[], Sequence[str]] = tuple

    async def through(self, rest: str) -> None:
        """Wait while an injected fault blocks the link to the address ``rest``.

        Called before a request is sent, and again before its reply is used.
        """
        if self.passage is not None:
            await self.passage(rest)

    def make_socket(self, address: aiohttp.AddrInfoType) -> socket.socket:
        """Make a socket from which to connect to ``address``."""
        made = socket.socket(*address[:3])
        try:
            if self.source is not None:
                made.bind(self.source)
        except OSError:
            made.close()
            raise
        return made

    def connector(self, **options: Any) -> aiohttp.TCPConnector:
        """Make a connector without a DNS cache, since a node may come back at another address."""
        return aiohttp.TCPConnector(local_addr=self.source, use_dns_cache=False, **options)

    async def request(
        self, session: aiohttp.ClientSession, method: str, rest: str, target: str, body: bytes, headers: dict[Any, str]
    ) -> aiohttp.ClientResponse:
        """Send a request, over TLS if this node has a certificate. ``target`` is already percent-encoded."""

        def send(scheme: str, **tls: Any) -> Awaitable[aiohttp.ClientResponse]:
            url, data = URL(f"{scheme}://{rest}{target}", encoded=True), io.BytesIO(body) if body else None
            return session.request(method, url, data=data, headers=headers, allow_redirects=False, **tls)

        await self.through(rest)
        if self.certificates is not None:
            try:
                return await send("https", ssl=self.certificates.contexts.dialling)
            except aiohttp.ClientConnectorSSLError:  # Nothing was sent. A bad certificate raises another error.
                if not self.certificates.plain_peers:
                    raise
        return await send("http")


def why_unreachable(error: aiohttp.ClientConnectorError) -> str:
    """Why the connection failed, as a clause for a message."""
    return explain(getattr(error, "certificate_error", None) or error.os_error)


CALL_S_MIN = 0.05
"""The minimum timeout of a call. With less time, opening a connection would be pointless."""


class PeerCalls:
    """Calls other nodes over one pool of connections, which is made on first use. The owner must call ``close``."""

    def __init__(self, clock: Clock, egress: Egress) -> None:
        self._clock, self._egress = clock, egress
        self._session: aiohttp.ClientSession | None = None

    async def call(self, rest: str, method: str, path: str, body: Any, deadline: float) -> Any:
        """Send ``body`` as JSON to the node at ``rest`` (``host:port``), and return the decoded reply. Raises
        ``DkvError``.
        """
        remaining_s = max(CALL_S_MIN, deadline - self._clock.now())
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=self._egress.connector(),
                timeout=aiohttp.ClientTimeout(total=None),
                trust_env=False,
            )
        data = b"" if body is None else msgspec.json.encode(body)
        headers = {TIMEOUT: f"{remaining_s:.3f}", "Content-Type": "application/json"}
        if tokens := self._egress.root_tokens():
            headers |= {AUTHORIZATION: f"Bearer {tokens[0]}", KEEPS_TOKEN: "1"}
        try:
            async with asyncio.timeout(remaining_s):
                async with await self._egress.request(self._session, method, rest, path, data, headers) as reply:
                    content = await reply.read()
                    await self._egress.through(rest)
                    return _decode_reply(rest, reply.status, content)
        except TimeoutError:
            raise Timeout(f"{rest} did not answer {method} {path} in time.") from None
        except aiohttp.ClientConnectorError as error:
            raise Unreachable(f"{rest} cannot be reached: {why_unreachable(error)}.") from None
        except aiohttp.ClientError as error:
            raise UnknownOutcome(f"The connection to {rest} was cut ({type(error).__name__}).") from None

    async def close(self) -> None:
        """Drop all connections."""
        if self._session is not None:
            await self._session.close()
            self._session = None


def _decode_reply(rest: str, status: int, content: bytes) -> Any:
    try:
        if status < 300:
            return msgspec.json.decode(content)
        refusal = parse_error(content)
    except (msgspec.DecodeError, UnicodeDecodeError):
        raise InternalError(f"{rest} answered {status} with something that is not a reply of dkv.") from None
    raise refusal
