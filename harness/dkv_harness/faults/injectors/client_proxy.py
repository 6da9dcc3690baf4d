"""``ClientProxy`` is a TCP proxy on loopback, which cuts off one client while all others keep their connections."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from urllib.parse import urlsplit

HOST = "127.0.0.1"
CHUNK_BYTES = 65_536


class ClientProxy:
    """Forwards connections to the node at ``address``, which is ``host:port`` or a URL. TLS passes through."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._node = urlsplit(address if "//" in address else f"//{address}")
        self._is_open = asyncio.Event()
        self._is_open.set()
        self._connections: list[asyncio.Task[None]] = []

    @asynccontextmanager
    async def listening(self) -> AsyncIterator[str]:
        """Yield the address for the client. All connections end with the block."""
        server = await asyncio.start_server(self._accept, HOST, 0)
        try:
            yield self._address.replace(self._node.netloc, f"{HOST}:{server.sockets[0].getsockname()[1]}")
        finally:
            server.close()
            for connection in self._connections:
                connection.cancel()
            await asyncio.gather(*self._connections, return_exceptions=True)

    @contextmanager
    def cut(self) -> Iterator[None]:
        """Hold back all data in both directions. As after a partition, it arrives when the block ends."""
        self._is_open.clear()
        try:
            yield
        finally:
            self._is_open.set()

    def _accept(self, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        connection = asyncio.create_task(self._forward(from_client, to_client))
        connection.add_done_callback(lambda _: to_client.close())
        self._connections.append(connection)

    async def _forward(self, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            from_node, to_node = await asyncio.open_connection(self._node.hostname, self._node.port)
            with closing(to_node):
                await asyncio.gather(self._copy(from_client, to_node), self._copy(from_node, to_client))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError), closing(writer):
            while data := await reader.read(CHUNK_BYTES):
                await self._is_open.wait()
                writer.write(data)
                await writer.drain()
