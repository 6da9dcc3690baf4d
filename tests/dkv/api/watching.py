"""An edge that serves watches, and a connection that listens to one."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from dkv.client.watches.watching import StreamReader, WatchEvent
from dkv.kv.commands import Command, Op
from dkv.store.store import Store
from dkv.watch.feed import Feed
from tests.dkv.api.conftest import Edge, FakeOperations
from tests.dkv.conftest import Inside


class Watched:
    """A node's inside with its edge. ``operations``: of which other node it may know."""

    def __init__(self, inside: Inside) -> None:
        self.inside, self.operations = inside, FakeOperations()
        self.store = Store(inside.store)
        self.feed = Feed(inside.host, inside.replica, inside.store, "c1")  # type: ignore[arg-type]

    async def set(self, *keys: str, value: str = "v") -> None:
        commands = [Command(Op.SET, key, value) for key in keys]
        await self.inside.store.write(commands, deadline=self.inside.soon())


class Listener:
    """One watcher's connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer, self._stream = reader, writer, StreamReader()
        self.head = b""
        self.all = b""
        self.events: list[WatchEvent] = []
        self.token = ""

    async def hear(self, count: int) -> list[str]:
        """The keys of all events so far, once there are ``count``; or all until the stream ends."""
        async with asyncio.timeout(20):
            while len(self.events) < count and (data := await self._chunk()):
                self.all += data
                for token, event in self._stream.feed(data):
                    self.token = token
                    self.events += [] if event is None else [event]
        return [event.key for event in self.events]

    async def hear_block(self, block: bytes) -> None:
        """Skip the stream up to the next write that is just this block."""
        async with asyncio.timeout(20):
            while (data := await self._chunk()) != block + b"\n\n":
                assert data, "the stream has ended"

    async def _chunk(self) -> bytes:
        if not (size := await self._reader.readline()):
            return b""
        return (await self._reader.readexactly(int(size, 16) + 2))[:-2]

    def close(self) -> None:
        self._writer.close()


@asynccontextmanager
async def listening(edge: Edge, query: str = "", before: str = "", **headers: str) -> AsyncIterator[Listener]:
    """``before``: a request that the connection served earlier."""
    reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
    if before:
        writer.write(f"GET {before} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        head = await reader.readuntil(b"\r\n\r\n")
        length = int(head.lower().split(b"content-length: ")[1].split(b"\r\n")[0])
        await reader.readexactly(length)
    lines = "".join(f"{name.replace('_', '-')}: {text}\r\n" for name, text in headers.items())
    writer.write(f"GET /v1/watch{query} HTTP/1.1\r\nHost: x\r\n{lines}\r\n".encode())
    listener = Listener(reader, writer)
    listener.head = await reader.readuntil(b"\r\n\r\n")
    try:
        yield listener
    finally:
        writer.close()
