"""``Link`` is the HTTP connection of a load generator, which does as little work per request as possible.

It invokes a callback for each reply, so that a generator can react to the status or the body at once. The other clients
are unsuitable: ``systems.connections`` would need a task for each connection, and ``bench.wires.http1`` reports only
which requests succeeded.
"""

import asyncio
import ssl
from collections.abc import Callable
from typing import cast

import httptools

CONNECT_S = 20.0
"""The timeout for opening all connections and getting a first reply on each.

It is long because ZooKeeper has to commit each new session.
"""
DIALLING_MAX = 64
"""The maximum number of connections that are being opened at the same time.

More would overflow a server's listen backlog, and the excess connections would wait a second for TCP's retry.
"""
LAST_ANSWERS_S = 10.0
"""How long to wait for in-flight and queued requests after the load has ended. After that they count as failed."""

OnReply = Callable[[int, bytes], None]
"""Is called with the status and the body of each reply. Status 0 means that the connection is lost."""


class Link(asyncio.Protocol):
    """An HTTP/1.1 client connection that sends prepared bytes and reports the replies in order.

    It has no timeouts and no queue. httptools parses the replies, so that one core keeps up with the servers. Without
    ``keep_bodies``, ``on_reply`` gets an empty body.
    """

    def __init__(self, on_reply: OnReply, *, keep_bodies: bool = False) -> None:
        self._on_reply = on_reply
        self._keep_bodies = keep_bodies
        self._parser = httptools.HttpResponseParser(self)
        self._transport: asyncio.Transport | None = None
        self._body: list[bytes] = []
        self.keeps_alive = True
        """False once a reply has said that the server takes no further request on this connection."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass of it.

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self._on_reply(0, b"")

    def data_received(self, data: bytes) -> None:
        self._parser.feed_data(data)

    def send(self, request: bytes) -> None:
        """Send one request. The link must be connected."""
        assert self._transport is not None, "a request is sent on a link that is not connected"
        if not self._transport.is_closing():  # Else ``connection_lost`` is about to fail the request.
            self._transport.write(request)

    def close(self) -> None:
        """Abort the connection. ``on_reply`` is then called once more, with status 0."""
        if self._transport is not None:
            self._transport.abort()

    def on_message_begin(self) -> None:
        """Start a new reply. httptools calls this method, ``on_body`` and ``on_message_complete``."""
        self._body.clear()

    def on_body(self, data: bytes) -> None:
        if self._keep_bodies:
            self._body.append(data)

    def on_message_complete(self) -> None:
        self.keeps_alive = self._parser.should_keep_alive()
        self._on_reply(self._parser.get_status_code(), b"".join(self._body))


async def connect(
    address: str, on_reply: OnReply, *, keep_bodies: bool = False, tls: ssl.SSLContext | None = None
) -> Link:
    """Open a ``Link`` to ``host:port``. Raises OSError."""
    host, _, port = address.rpartition(":")
    loop = asyncio.get_running_loop()
    _, link = await loop.create_connection(lambda: Link(on_reply, keep_bodies=keep_bodies), host, int(port), ssl=tls)
    return link
