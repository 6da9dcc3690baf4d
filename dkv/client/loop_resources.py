"""What an ``AsyncClient`` has in each event loop that uses it."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from collections.abc import AsyncGenerator
from weakref import WeakSet

import aiohttp

from dkv.client.kernel.admission import Admission
from dkv.client.open_waits import Waits
from dkv.client.transport.pool_aio import Pool
from dkv.client.watches.watch_aio import http_session


class LoopResources:
    """The connections, queues and waits of one event loop. The generator ``end`` closes them when the loop ends."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._sockets: WeakSet[socket.socket] = WeakSet()
        self._tls = tls
        self._streams: aiohttp.ClientSession | None = None
        self._is_ours = True
        self.pool = Pool(tls, self._make_socket)
        self.admission = Admission()
        self.waits = Waits()
        self.probes: set[asyncio.Task[None]] = set()
        self.end = self._closing_with_the_loop()

    async def sleep(self, seconds: float) -> None:
        """Pause a wait. If very many are due at once, they go on over several passes of the loop."""
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.pool.wake_after(seconds, woken)
        await woken

    def streams(self) -> aiohttp.ClientSession:
        """Return the HTTP session for watches."""
        if self._streams is None:
            self._streams = http_session(self._tls, self._make_socket)
        return self._streams

    async def _closing_with_the_loop(self) -> AsyncGenerator[None, None]:
        """Close the connections when the loop ends.

        This is an async generator because ``asyncio.run`` finalises all started ones before it closes the loop.
        """
        try:
            yield
        finally:
            if self._is_ours:
                await self._close()

    async def _close(self) -> None:
        """Close the pool and the watches. Both close their sockets first, so a cancellation leaves none open."""
        for task in self.probes:
            if not task.get_loop().is_closed():
                task.cancel()
        try:
            await self.pool.close()
        finally:
            if self._streams is not None:
                await self._streams.close()

    def _make_socket(self, address: aiohttp.AddrInfoType) -> socket.socket:
        made = socket.socket(*address[:3])
        self._sockets.add(made)
        return made

    def reset_after_fork(self) -> None:
        """Detach a forked child from its parent's sockets.

        The child inherits the event loop, with the parent's selector. Running that loop would read the parent's
        replies, or unregister the parent's connections. So each socket's descriptor is replaced with a dummy socket.
        """
        nothing, end = socket.socketpair()
        with nothing, end:
            for made in self._sockets:
                if made.fileno() >= 0:
                    os.dup2(nothing.fileno(), made.fileno(), inheritable=False)
        self._is_ours = False
        if self._streams is not None and self._streams.connector is not None:
            self._streams.connector._closed = True  # Or aiohttp warns that it was not closed.
            self._streams.detach()
