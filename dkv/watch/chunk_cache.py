"""Caches the encoded events that were sent to watchers while they caught up. Does no I/O.

After a node's restart or a failover, many watchers resume from the same position. They all need the same chunks of
events, but they connect one by one, so each chunk would be encoded many times. A cached chunk never becomes stale,
because the changes that follow a position in the history are fixed.
"""

from collections import OrderedDict
from typing import Final, NamedTuple

from dkv.watch.merge import Offsets

CACHE_BYTES_MAX = 4 * 1024 * 1024
"""The size limit of the cache of encoded events, which is enough for about 20,000 small events.

Watchers whose positions are further apart than that cannot reuse each other's chunks.
"""

CACHED_CHANGES_MIN: Final = 4
"""The minimum number of changes for a chunk to be cached. A smaller chunk is encoded as fast as it is cached."""

Start = tuple[str, bool, Offsets]
"""The cache key of a chunk: the watch's prefix, whether only that exact key is watched, and the starting cursor."""


class Chunk(NamedTuple):
    """Encoded events, and the watch's cursor after them."""

    data: bytes
    until: Offsets


class ChunkCache:
    """A cache of the newest chunks of encoded events, by the watched keys and the cursor at which a chunk starts."""

    def __init__(self) -> None:
        self._chunks: OrderedDict[Start, Chunk] = OrderedDict()
        self.size_bytes = 0

    def get(self, start: Start) -> Chunk | None:
        return self._chunks.get(start)

    def put(self, start: Start, chunk: Chunk) -> None:
        """Add a chunk that is not cached yet, and drop the oldest ones beyond the limit."""
        assert start not in self._chunks, f"the chunk at {start} was encoded although it is cached"
        self._chunks[start] = chunk
        self.size_bytes += len(chunk.data)
        while self.size_bytes > CACHE_BYTES_MAX:
            self.size_bytes -= len(self._chunks.popitem(last=False)[1].data)

    def clear(self) -> None:
        self._chunks.clear()
        self.size_bytes = 0
