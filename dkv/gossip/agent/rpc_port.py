"""The TCP port to which the ``serf`` command connects, with one ``RpcSession`` per connection.

Cluster members do not use this port. A connection writes only as fast as its client reads. Unsent output stays in the
``RpcSession``, which limits its size.
"""

import asyncio
import os
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final

from dkv.errors import StartupError
from dkv.gossip.agent.names import NotFound, look_up
from dkv.gossip.agent.views import Tally
from dkv.gossip.kernel import Kernel, KernelEvent
from dkv.gossip.rpc.session import PendingJoin, RpcSession
from dkv.gossip.rpc.subscriptions import LogLine, LogTail
from dkv.gossip.wire.particulars import Address
from dkv.runtime import transports
from dkv.runtime.clock import Clock
from dkv.runtime.connection_errors import contained, end_connection

SESSIONS_MAX: Final = 64
"""The maximum number of open RPC connections.

``serf monitor`` keeps its connection open for days. Other commands need theirs for only milliseconds.
"""

FIRST_REQUEST_TIMEOUT_S: Final = 10.0
"""A new connection that sends nothing for this long is closed."""

CLOSE_TIMEOUT_S: Final = 1.0
"""How long ``close`` waits for unsent output, such as the answer to ``serf leave``."""

DEFAULT_PORT: Final = 7946
"""Serf's default gossip port, used for ``serf join HOST``."""

Stats = Callable[[], Mapping[str, Mapping[str, str]]]


class RpcPort:
    """The RPC server. It calls ``wake`` whenever a request may have given the gossip ``kernel`` something to send."""

    def __init__(
        self,
        kernel: Kernel,
        *,
        clock: Clock,
        tally: Tally,
        log_tail: LogTail,
        stats: Stats,
        token: str,
        own_tags: Callable[[], frozenset[str]],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
        wake: Callable[[], None],
    ) -> None:
        self._kernel = kernel
        self._clock = clock
        self._tally = tally
        self._log_tail = log_tail
        self._stats = stats
        self._token = token
        self._own_tags = own_tags
        self._spawn = spawn
        self._wake = wake
        self._server: asyncio.Server | None = None
        self._is_closed = False
        self._connections: set[_Connection] = set()
        self.address: Address | None = None

    def __len__(self) -> int:
        """Return the number of open connections."""
        return len(self._connections)

    async def open(self, address: Address) -> None:
        """Start listening. Raises ``StartupError``."""
        try:
            self._server = await asyncio.start_server(self._arrive, *address, limit=64 * 1024)
        except (OSError, OverflowError) as error:
            why = os.strerror(error.errno) if isinstance(error, OSError) and error.errno else str(error)
            raise StartupError(f"cannot listen on {address.host}:{address.port} for the gossip RPC: {why}") from error
        self.address = Address(address.host, self._server.sockets[0].getsockname()[1])

    async def close(self) -> None:
        """Stop listening, and close each connection once its output is written, or after ``CLOSE_TIMEOUT_S``."""
        self._is_closed = True
        if self._server is not None:
            self._server.close()
        for connection in self._connections:
            connection.end()
        try:
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                for connection in list(self._connections):
                    await connection.over.wait()
        except TimeoutError:
            for connection in list(self._connections):
                connection.abort()

    def deliver(self, event: KernelEvent, now: float) -> None:
        """Pass an event of the gossip state machine to every RPC session."""
        for connection in self._connections:
            with contained(connection.transport):
                connection.session.deliver(event, now)
            connection.news.set()

    def log(self, line: LogLine) -> None:
        """Pass a log line to every session, for ``serf monitor``."""
        for connection in self._connections:
            with contained(connection.transport):
                connection.session.log(line)
            connection.news.set()

    def _arrive(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._is_closed:  # It was accepted just before ``close``.
            writer.transport.abort()
            return
        if len(self._connections) >= SESSIONS_MAX:
            self._tally.refused["rpc busy"] += 1
            writer.transport.abort()
            return
        with contained(writer.transport):
            session = RpcSession(
                self._kernel, log_tail=self._log_tail, stats=self._stats, token=self._token, own_tags=self._own_tags()
            )
            connection = _Connection(session, reader, writer)
            self._connections.add(connection)
            self._spawn(self._serve(connection))

    async def _serve(self, connection: _Connection) -> None:
        try:
            await connection.serve(lambda data: self._take(connection, data))
        except* OSError:
            pass  # the client went away
        except* Exception as errors:
            end_connection(connection.transport, errors)
        finally:
            self._connections.discard(connection)
            connection.abort()

    def _take(self, connection: _Connection, data: bytes) -> None:
        connection.session.receive(data, self._clock.now())
        for pending_join in connection.session.pending_joins():
            self._spawn(self._resolve_join(connection, pending_join))
        self._wake()

    async def _resolve_join(self, connection: _Connection, pending_join: PendingJoin) -> None:
        addresses = list[Address]()
        failures = dict[str, str]()
        with contained(connection.transport):
            for place in pending_join.places:
                try:
                    addresses += await look_up(place, DEFAULT_PORT)
                except NotFound as error:
                    failures[place] = str(error)
            connection.session.looked_up(pending_join, addresses, failures, self._clock.now())
        connection.news.set()
        self._wake()


class _Connection:
    """One RPC client's connection. ``news`` is set when there may be output, and ``over`` once it is closed."""

    def __init__(self, session: RpcSession, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.session = session
        self.news = asyncio.Event()
        self.over = asyncio.Event()
        self._reader = reader
        self._writer = writer
        self.transport = writer.transport
        self._written = asyncio.Event()
        writer.transport.set_write_buffer_limits(0)

    def end(self) -> None:
        """Close the connection after writing the remaining output."""
        self.session.closed = True
        self.news.set()

    def abort(self) -> None:
        """Close the connection at once."""
        self.transport.abort()
        self.over.set()

    async def serve(self, take: Callable[[bytes], None]) -> None:
        """Pass received bytes to ``take`` and write the session's output. Raises an exception group of ``OSError``."""
        async with asyncio.TaskGroup() as group:
            reading = group.create_task(self._read(take))
            await self._write()
            reading.cancel()

    async def _read(self, take: Callable[[bytes], None]) -> None:
        timeout_s: float | None = FIRST_REQUEST_TIMEOUT_S
        while not self.session.closed:
            async with asyncio.timeout(timeout_s):
                data = await self._reader.read(64 * 1024)
            if not data:
                break
            timeout_s = None
            take(data)
            self._written.clear()
            self.news.set()
            await self._written.wait()  # Backpressure: read more requests only once the answers are written.
        self.end()

    async def _write(self) -> None:
        while True:
            await self.news.wait()
            self.news.clear()
            closed = self.session.closed
            while data := self.session.data_to_send():
                transports.write(self._writer, data)
                await self._writer.drain()
            self._written.set()
            if closed:
                return
