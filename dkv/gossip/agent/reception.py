"""Reads one message from a TCP connection, with limits on memory and on how long the event loop is blocked."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from dkv.gossip.agent.views import Tally
from dkv.gossip.wire.limits import BadPacket
from dkv.gossip.wire.packets import Envelope
from dkv.gossip.wire.streams import StreamMessage, StreamReader

CHUNK_BYTES: Final = 64 * 1024

INLINE_BYTES_MAX: Final = 8 * 1024
"""The largest message that is decoded on the event loop; larger ones are decoded in a thread. Decompressing even 8 KiB
can block the loop for 20 ms.
"""

LARGE_BYTES: Final = 64 * 1024
LARGE_MAX: Final = 4
"""How many messages larger than ``LARGE_BYTES`` are read at a time. The others wait in their sockets.

Each such message may take 2 MB of memory, which is too much to allow for every incoming connection.
"""


class Reception:
    """Reads and decodes stream messages. All connections of a member share one instance, and so share its limits."""

    def __init__(self, tally: Tally) -> None:
        self._tally = tally
        self._closed = False
        self._large = asyncio.Semaphore(LARGE_MAX)
        # One thread is enough, because decoding holds the GIL.
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="gossip-decoding")

    async def read(self, reader: asyncio.StreamReader, envelope: Envelope, *, dialling: bool) -> StreamMessage:
        """Read one message, without a timeout. Raises ``BadPacket``, or ``OSError`` if the connection ends."""
        message = StreamReader(envelope, dialling=dialling)
        size_bytes = 0
        done = None
        while done is None and size_bytes <= LARGE_BYTES:
            data = await self._chunk(reader, size_bytes)
            size_bytes += len(data)
            done = await self._feed(message, data, size_bytes)
        if done is not None:
            return done
        async with self._large:
            while done is None:
                data = await self._chunk(reader, size_bytes)
                size_bytes += len(data)
                done = await self._feed(message, data, size_bytes)
        return done

    def close(self) -> None:
        """Shut down the decoding thread, and cancel the decoding of messages that are still queued for it."""
        self._closed = True
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def _chunk(self, reader: asyncio.StreamReader, so_far_bytes: int) -> bytes:
        data = await reader.read(CHUNK_BYTES)
        if data:
            self._tally.stream_bytes_received += len(data)
            return data
        if so_far_bytes:
            raise BadPacket("truncated message")
        raise ConnectionResetError("the connection was closed before any data arrived")

    async def _feed(self, message: StreamReader, data: bytes, size_bytes: int) -> StreamMessage | None:
        if size_bytes <= INLINE_BYTES_MAX:
            return message.feed(data)
        if self._closed:
            raise ConnectionAbortedError("this member stops")
        return await asyncio.get_running_loop().run_in_executor(self._thread, message.feed, data)
