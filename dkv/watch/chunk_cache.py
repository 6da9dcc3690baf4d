"""Keeps the encoded events that watchers got while they caught up. Does no I/O.

After a node's restart or a failover, many watchers resume from the same token. They arrive one by one, and so are in
different cohorts, but ask for the same chunks. An entry never becomes wrong, because the changes after a place do not
change.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final, NamedTuple

from dkv.watch.merge import Offsets

CACHE_BYTES_MAX = 4 * 1024 * 1024
"""Enough for about 20,000 small events. Watchers that are further apart than that do not share their work."""

CACHED_CHANGES_MIN: Final = 4
"""A chunk with fewer changes is encoded as fast as it is cached."""

Start = tuple[str, bool, Offsets]
"""A watch's prefix, whether it watches exactly that key, and its place before a chunk."""


class Chunk(NamedTuple):
    """Encoded events, and the place after them."""

    data: bytes
    until: Offsets


class ChunkCache:
    """The newest chunks, by their start."""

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
