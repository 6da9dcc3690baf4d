"""A request on its own connection in an event loop, whose reply is read as it arrives. Used for watches."""

import asyncio
from contextlib import suppress
from typing import Final, cast

from dkv.client.requests.protocol import Reply, Request
from dkv.client.requests.steps import CONNECT_TIMEOUT_S
from dkv.client.transport.dialling_aio import Dialler
from dkv.client.transport.http1 import StreamedReply, Target, encoded
from dkv.runtime.certificates import explain

UNREAD_BYTES_MAX: Final = 128 * 1024
"""The limit for received data that the consumer has not taken yet. Above it, the client stops reading the socket.

So a slow consumer slows down the node's sending. A single read of the socket may exceed the limit by 256 KiB.
"""


class Stream(asyncio.Protocol):
    """A streamed reply, for one reader at a time. Its methods raise ``OSError``. The owner must call ``close``."""

    def __init__(self) -> None:
        self._reply = StreamedReply()
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._waiter: asyncio.Future[None] | None = None
        self._failure: str | None = None
        self._is_paused = False

    async def open(self, dialler: Dialler, node: str, request: Request) -> Reply:
        """Send the request, and return the reply's status and headers. ``ValueError`` means an invalid host name."""
        target = Target(node, dialler.tls is not None)
        await dialler.dial(self, target, None, CONNECT_TIMEOUT_S)
        if self._transport is not None:
            self._transport.write(encoded(target, request))
        while self._reply.head is None:
            await self._wait()
        return self._reply.head

    async def read(self) -> bytes:
        """Wait for data, and return the part of the body that has arrived since the last call, or ``b""`` at
        its end.
        """
        while not self._reply.unread_bytes and not self._reply.is_complete:
            await self._wait()
        return self._reply.take()

    async def whole(self) -> Reply:
        """Read the body to its end, and return the complete reply. Used for error replies."""
        while not self._reply.is_complete:
            await self._wait()
        return self._reply.whole()

    def close(self, reason: str = "the client was closed") -> None:
        """Abort the connection. Idempotent.

        The connection is not closed gracefully, because a TLS shutdown would wait up to 30 s for the node.
        """
        transport = self._transport
        self._transport = None
        self._failure = self._failure or reason
        self._reply.close()
        if not self._loop.is_closed():
            if transport is not None:
                transport.abort()
            self._wake()

    def close_soon(self) -> None:
        """Let the event loop call ``close``. Any thread may call this, and so may a finaliser."""
        with suppress(RuntimeError):  # The loop is closed.
            self._loop.call_soon_threadsafe(self.close)

    async def _wait(self) -> None:
        if self._failure is not None:
            raise ConnectionError(self._failure)
        if self._is_paused and self._transport is not None:
            self._is_paused = False
            self._transport.resume_reading()
        self._waiter = self._loop.create_future()
        await self._waiter

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    # ---- what the transport calls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass.
        if self._failure is not None:
            self.close()

    def data_received(self, data: bytes) -> None:
        if self._transport is None:
            return
        try:
            self._reply.feed(data)
        except ConnectionError as error:
            self.close(str(error))
            return
        if self._reply.is_complete:
            self.close()
        elif self._reply.unread_bytes > UNREAD_BYTES_MAX and not self._is_paused:
            self._is_paused = True
            self._transport.pause_reading()
        self._wake()

    def eof_received(self) -> None:
        self.data_received(b"")

    def connection_lost(self, error: Exception | None) -> None:
        if self._transport is not None:
            self.close("the server hung up" if error is None else explain(error))
