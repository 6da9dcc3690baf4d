"""Streams an *excerpt*: a replica's newest checkpoint and the applied log entries after it, exactly as stored.

The stream consists of records in the format of a checkpoint file: first the checkpoint's blocks, then the command of
each entry. No block or command is decoded. An open excerpt never blocks the replica, because the checkpoint file stays
readable when a newer checkpoint replaces it, and because entries never change.
"""

from collections.abc import Iterator
from operator import itemgetter
from typing import Final

from dkv.raft.contracts import CheckpointCorrupt, CheckpointFile, Entry
from dkv.raft.storage.checkpoint import RECORD, Records, blocks_span, encode_record_head

CHUNK_ENTRIES_MAX: Final = 2000
"""The maximum number of entries in one chunk. Encoding this many as records takes about a millisecond."""


class Excerpt:
    """A stream of a checkpoint's blocks and of the log entries after the checkpoint. It can be read only once.

    While ``has_blocks`` is true, call ``read`` and pass its result to ``check``. Then iterate over ``log``. Always call
    ``close``.
    """

    def __init__(self, file: CheckpointFile | None, entries: list[Entry]) -> None:
        """Prepare to stream the checkpoint ``file`` and ``entries``. Raises ``CheckpointCorrupt`` or ``OSError``.

        If ``file`` is None, the entries must begin right after ``GENESIS``, the initial entries of every log.
        """
        self._file = file
        self._entries = entries
        self._offset, self._end, self.block_count = (0, 0, 0) if file is None else blocks_span(file)
        self._records = Records()
        self.entry_count = len(entries)
        self.checkpoint_bytes = self._end - self._offset
        self.log_bytes = sum(map(len, map(itemgetter(0), entries))) + RECORD.size * len(entries)

    @property
    def has_blocks(self) -> bool:
        return self._offset < self._end

    def read(self, size_bytes: int) -> bytes:
        """Return the next bytes of the checkpoint, without advancing. Blocks on the disk, so it may be run in a
        thread.
        """
        assert self._file is not None, "blocks are read from an excerpt that has no file"
        return self._file.read(self._offset, min(size_bytes, self._end - self._offset))

    def check(self, chunk: bytes) -> list[memoryview]:
        """Verify the chunk that ``read`` returned, advance past it, and return the blocks that end in it.

        Raises ``CheckpointCorrupt``.
        """
        blocks = self._records.feed(chunk)
        self._offset += len(chunk)
        is_whole = self._records.count == self.block_count and not self._records.pending_bytes
        if not chunk or not (self.has_blocks or is_whole):
            raise CheckpointCorrupt("its blocks do not match the expected count or size")
        return blocks

    def log(self, size_bytes: int) -> Iterator[bytes]:
        """Yield the entries' records, in chunks of at most ``size_bytes``."""
        pending = bytearray()
        for number, entry in enumerate(self._entries, 1):
            pending += encode_record_head(entry.command)
            pending += entry.command
            is_due = number % CHUNK_ENTRIES_MAX == 0 or number == self.entry_count
            while len(pending) >= size_bytes or (pending and is_due):
                yield bytes(pending[:size_bytes])
                del pending[:size_bytes]

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
