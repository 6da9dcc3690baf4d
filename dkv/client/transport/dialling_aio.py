"""Opens connections to nodes in an event loop."""

import asyncio
import socket
import ssl
from collections.abc import Hashable
from typing import cast

from aiohappyeyeballs import SocketFactoryType, start_connection

from dkv.client.transport import lookups, trust, unfinished
from dkv.client.transport.http1 import Target
from dkv.client.transport.unfinished import Handshake, Unfinished, route_of

NEXT_ADDRESS_S = 0.25
"""If a host name has several addresses, the next one is tried in parallel after this delay (RFC 8305)."""


class _Claim:
    """An attempt's wait for a secured connection. ``protocol`` gets the first one whose handshake finishes."""

    def __init__(self, protocol: asyncio.Protocol) -> None:
        self.protocol = protocol
        self.transport: asyncio.Transport | None = None
        self.error: BaseException | None = None
        self.ended = asyncio.Event()

    def grant(self, transport: asyncio.Transport) -> None:
        self.transport = transport
        self.ended.set()
        transport.set_protocol(self.protocol)
        self.protocol.connection_made(transport)


class LoopHandshake(Handshake, asyncio.Protocol):
    """A TLS handshake in a task of its own, which goes on after the attempt that began it has ended.

    If no attempt waits for it when it finishes, it is the connection's protocol until one does.
    """

    def __init__(self, route: Hashable, sock: socket.socket, context: ssl.SSLContext, name: str) -> None:
        super().__init__(route)
        loop = asyncio.get_running_loop()
        self._claim: _Claim | None = None
        self.reports_error = True
        """Whether its failure ends the attempt. That is not so while a newer handshake runs in parallel."""
        self._is_open = True
        self._sock: socket.socket | None = sock
        """The socket, until the event loop has taken it over."""
        self._transport: asyncio.Transport | None = None
        self._expiry = loop.call_later(unfinished.KEPT_S, self._expire)
        self.task = loop.create_task(self._run(context, name))
        self.task.add_done_callback(self._on_task_ended)

    @property
    def is_open(self) -> bool:
        return self._is_open

    async def _run(self, context: ssl.SSLContext, name: str) -> None:
        sock, self._sock = self._sock, None
        await asyncio.get_running_loop().create_connection(lambda: self, sock=sock, ssl=context, server_hostname=name)

    def _on_task_ended(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            self._fail(ConnectionAbortedError("the client was closed"))
        elif (error := task.exception()) is not None:
            self._fail(error)

    def offer_to(self, claim: _Claim | None) -> None:
        """Give the connection to ``claim`` once it is secured, which may be now, unless that wait has ended by then."""
        self._claim = claim
        if claim is not None and self._transport is not None and not claim.ended.is_set():
            transport, self._transport = self._transport, None
            self._end()
            claim.grant(transport)

    def close(self) -> None:
        if not self._is_open or self.task.get_loop().is_closed():
            return
        self._end()
        if self._transport is not None:
            self._transport.abort()
        else:
            self.task.cancel()
        if self._sock is not None:
            self._sock.close()

    def _end(self) -> None:
        self._is_open = False
        self._claim = None
        self._expiry.cancel()

    def _expire(self) -> None:
        self._fail(TimeoutError())

    def _fail(self, error: BaseException) -> None:
        if self._claim is not None and self.reports_error and not self._claim.ended.is_set():
            self._claim.error = error
            self._claim.ended.set()
        self.close()

    # ---- what the transport calls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        if self._is_open:
            self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass.
            self.offer_to(self._claim)
        else:
            cast(asyncio.Transport, transport).abort()

    def data_received(self, data: bytes) -> None:
        self.close()  # A node that speaks first turns the connection away.

    def eof_received(self) -> None:
        self.close()

    def connection_lost(self, error: Exception | None) -> None:
        if self._transport is not None:  # Otherwise the task reports why the handshake has failed.
            self.close()


class Dialler:
    """Opens connections in an event loop, with the TLS context ``tls``, if any, on sockets from ``make_socket``.

    With ``kept``, a TLS handshake outlives an attempt that times out or is cancelled, and the owner must ``close``.
    """

    def __init__(
        self, tls: ssl.SSLContext | None, make_socket: SocketFactoryType, kept: Unfinished[LoopHandshake] | None = None
    ) -> None:
        self.tls = tls
        self._make_socket = make_socket
        self._unfinished = kept or Unfinished(kept_max=0)
        self._tasks: set[asyncio.Task[None]] = set()

    async def dial(self, protocol: asyncio.Protocol, target: Target, deadline: float | None, connect_s: float) -> None:
        """Resolve the host name of ``target``, and connect ``protocol`` to it.

        ``deadline`` limits both steps together, and ``connect_s`` limits the connecting alone. Raises ``OSError``, or
        ``ValueError`` for an invalid host name.
        """
        loop = asyncio.get_running_loop()
        left_s = None if deadline is None else deadline - loop.time()
        addresses = await lookups.resolve_async(target.host, target.port, left_s)

        async def connect(tls: ssl.SSLContext | None) -> None:
            until = loop.time() + connect_s
            async with asyncio.timeout_at(until if deadline is None else min(until, deadline)):
                if tls is None:
                    await loop.create_connection(lambda: protocol, sock=await self._connect(addresses))
                else:
                    await self._secure(_Claim(protocol), target, addresses, tls)

        if self.tls is None:
            return await connect(None)
        try:
            return await connect(tried := trust.newest(self.tls))
        except ssl.SSLCertVerificationError:
            if not trust.has_newer(self.tls, tried):
                raise
        return await connect(trust.newest(self.tls))

    def close(self) -> list[asyncio.Task[None]]:
        """Close the kept handshakes. Return the tasks of all running handshakes, for the owner to end."""
        self._unfinished.close()
        return list(self._tasks)

    async def _connect(self, addresses: lookups.Addresses) -> socket.socket:
        return await start_connection(addresses, happy_eyeballs_delay=NEXT_ADDRESS_S, socket_factory=self._make_socket)

    async def _secure(self, claim: _Claim, target: Target, addresses: lookups.Addresses, tls: ssl.SSLContext) -> None:
        """Finish a kept handshake with ``target``, or a new one."""
        route = route_of(target.host, addresses, tls)
        running: list[LoopHandshake] = []
        try:
            if (kept := self._unfinished.take(route)) is not None:
                running.append(kept)
                kept.reports_error = not self._unfinished.needs_another(kept)
                kept.offer_to(claim)
            if kept is None or not (kept.reports_error or claim.ended.is_set()):
                new = LoopHandshake(route, await self._connect(addresses), tls, trust.server_name(target.host))
                running.append(new)
                self._tasks.add(new.task)
                new.task.add_done_callback(self._tasks.discard)
                new.offer_to(claim)
            await claim.ended.wait()
            if claim.error is not None:
                raise claim.error
        except BaseException:
            self._unfinished.keep_oldest(running)
            if claim.transport is not None:
                claim.transport.abort()
            raise
        finally:
            claim.ended.set()  # So a handshake that was kept is not granted to this attempt later.
            for handshake in running:
                handshake.close()
