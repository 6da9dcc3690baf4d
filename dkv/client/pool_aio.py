"""Kept-alive HTTP connections to nodes, in one event loop.

The laws are those of ``pool_sync``. A general HTTP client would send some requests again by itself, does not tell
whether one has left, and takes several times as long for a request as the node does.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections import defaultdict, deque
from collections.abc import Sequence
from contextlib import suppress
from typing import cast

from aiohappyeyeballs import AddrInfoType, SocketFactoryType, start_connection

from dkv.client.http1 import ReplyReader, Target, encoded
from dkv.client.protocol import Reply, Request
from dkv.client.steps import Failed, Failure, Send
from dkv.runtime.certificates import explain

CONNECTIONS_MAX = 1024
"""In use, to all nodes together; a task that waits for one longer than it may connect counts as ``NOT_SENT``."""

IDLE_S_MAX = 15.0
"""A connection that has rested longer is not used again: a node or a proxy may be closing it at that very moment."""

NEXT_ADDRESS_S = 0.25
"""Before a name's next address is tried as well (RFC 8305)."""


class _Connection(asyncio.Protocol):
    """One exchange at a time. Whatever does not end in a whole reply ends the connection."""

    def __init__(self, target: Target) -> None:
        self._target, self._loop = target, asyncio.get_running_loop()
        self._outcome: asyncio.Future[Reply | Failed] | None = None
        self._reader: ReplyReader | None = None
        self.is_open = True
        self.idle_since_s = 0.0

    async def exchange(self, request: Request, deadline: float) -> Reply | Failed:
        """``deadline`` is by the loop's clock."""
        if self._transport.is_closing():
            self.close()
            return Failed(Failure.NOT_SENT, "the server hung up")
        data = encoded(self._target, request)
        self._reader, outcome = ReplyReader(), self._loop.create_future()
        self._outcome = outcome
        timer = self._loop.call_at(deadline, self._fail, Failure.SILENT, "timed out")
        try:
            self._transport.write(data)
            return cast("Reply | Failed", await outcome)
        except BaseException:
            self.close()  # The reply that is still to come would be taken for that of the next request.
            raise
        finally:
            timer.cancel()

    def close(self) -> None:
        self._fail(Failure.LOST, "the client was closed")

    def _fail(self, failure: Failure, reason: str) -> None:
        self._end(Failed(failure, reason))
        if self.is_open:
            self.is_open = False
            self._transport.abort()

    def _end(self, result: Reply | Failed) -> None:
        outcome, self._outcome = self._outcome, None
        self._reader = None  # An idle connection holds no reply.
        if outcome is not None and not outcome.done():
            outcome.set_result(result)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's has its methods, not its type.

    def data_received(self, data: bytes) -> None:
        reader = self._reader
        if reader is None:
            self.close()
            return
        try:
            reply = reader.feed(data)
        except ConnectionError as error:
            self._fail(Failure.LOST, str(error))
            return
        if reply is not None:
            self._end(reply)
            if not reader.keeps_alive or self._transport.get_write_buffer_size():
                self.close()

    def eof_received(self) -> None:
        self.data_received(b"")

    def connection_lost(self, error: Exception | None) -> None:
        self.is_open = False
        self._end(Failed(Failure.LOST, "the server hung up" if error is None else explain(error)))


class Pool:
    """Connections by node, shared by tasks: each is out of the pool while it is in use."""

    def __init__(self, tls: ssl.SSLContext | None, make_socket: SocketFactoryType) -> None:
        self._tls, self._make_socket, self._loop = tls, make_socket, asyncio.get_running_loop()
        self._idle: defaultdict[str, deque[_Connection]] = defaultdict(deque)
        self._busy: set[_Connection] = set()
        self._places = asyncio.Semaphore(CONNECTIONS_MAX)
        self.is_closed = False

    async def exchange(self, send: Send) -> Reply | Failed:
        """Perform one step of an operation."""
        now = self._loop.time()
        try:
            connection = await self._take(send.node, now + send.connect_timeout_s)
        except (OSError, ValueError) as error:  # The latter is a host name that cannot be one.
            return Failed(Failure.NOT_SENT, "timed out" if isinstance(error, TimeoutError) else explain(error))
        self._busy.add(connection)
        try:
            return await connection.exchange(send.request, now + send.timeout_s)
        finally:
            self._busy.discard(connection)
            self._places.release()
            if self.is_closed:
                connection.close()
            elif connection.is_open:
                connection.idle_since_s = self._loop.time()
                self._idle[send.node].append(connection)

    async def close(self) -> None:
        """Also those in use. Idempotent."""
        self.is_closed = True
        if not self._loop.is_closed():
            for connection in [*self._busy, *(each for idle in self._idle.values() for each in idle)]:
                connection.close()
            await asyncio.sleep(0)  # A transport closes its socket in the next pass.
        self._idle.clear()

    async def _take(self, node: str, deadline: float) -> _Connection:
        """With one of the places. No timer is set where nothing has to be waited for."""
        if not self._places.locked() and (connection := self._take_idle(node)):
            await self._places.acquire()
            return connection
        async with asyncio.timeout_at(deadline):
            await self._places.acquire()
            try:
                return self._take_idle(node) or await self._dial(node)
            except BaseException:
                self._places.release()
                raise

    def _take_idle(self, node: str) -> _Connection | None:
        idle, stale_s = self._idle[node], self._loop.time() - IDLE_S_MAX
        while idle and idle[0].idle_since_s < stale_s:
            idle.popleft().close()
        while idle:
            if (connection := idle.pop()).is_open:
                return connection
        return None

    async def _dial(self, node: str) -> _Connection:
        target = Target(node)
        host, connection = target.host, _Connection(target)
        sock = await start_connection(
            await self._resolve(host, target.port),
            happy_eyeballs_delay=NEXT_ADDRESS_S,
            socket_factory=self._make_socket,
        )
        name = None if self._tls is None else host.rstrip(".")
        await self._loop.create_connection(lambda: connection, sock=sock, ssl=self._tls, server_hostname=name)
        return connection

    async def _resolve(self, host: str, port: int) -> Sequence[AddrInfoType]:
        """An address needs no thread."""
        with suppress(socket.gaierror):
            return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
        return await self._loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
