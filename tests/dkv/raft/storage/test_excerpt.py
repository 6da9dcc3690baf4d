"""A checkpoint and the log behind it, as the records that a backup carries."""

from contextlib import closing

import pytest

from dkv.raft.contracts import GENESIS, CheckpointCorrupt, CheckpointHeader, Entry
from dkv.raft.storage.checkpoint import FileCheckpoints, Records, blocks_span
from dkv.raft.storage.excerpt import CHUNK_ENTRIES_MAX, Excerpt

BLOCKS = [b"a" * 8, b"b" * 40, b"c"]
COMMANDS = [b"\0" * 100, *[b"\1"] * CHUNK_ENTRIES_MAX]


@pytest.fixture
def store(tmp_path):
    store = FileCheckpoints(tmp_path, "c1", 1)
    writer = store.create(CheckpointHeader("c1", 1, *GENESIS, ()))
    for block in BLOCKS:
        writer.add(block)
    writer.finish()
    return store


def chunks_of(excerpt, size_bytes):
    with closing(excerpt):
        while excerpt.has_blocks:
            excerpt.check(chunk := excerpt.read(size_bytes))
            yield chunk
        yield from excerpt.log(size_bytes)


@pytest.mark.parametrize("size_bytes", [3, 8, 17, 1 << 20])
def test_a_backup_excerpt_can_still_be_streamed_after_its_checkpoint_is_deleted(store, size_bytes):
    excerpt = Excerpt(store.open(1), [Entry(command, index, 1) for index, command in enumerate(COMMANDS, 2)])
    store.discard([1])
    chunks, records = list(chunks_of(excerpt, size_bytes)), Records()
    assert [bytes(record) for chunk in chunks for record in records.feed(chunk)] == BLOCKS + COMMANDS
    assert sum(map(len, chunks)) == excerpt.checkpoint_bytes + excerpt.log_bytes
    assert all(0 < len(chunk) <= size_bytes for chunk in chunks)


@pytest.mark.parametrize(
    ("count", "counts"),
    [
        (0, []),
        (1, [1]),
        (2, [2]),
        (CHUNK_ENTRIES_MAX, [CHUNK_ENTRIES_MAX]),
        (CHUNK_ENTRIES_MAX + 2, [CHUNK_ENTRIES_MAX, 2]),
    ],
)
def test_an_excerpt_streams_its_log_up_to_the_last_entry_in_chunks_of_limited_count(count, counts):
    excerpt, records = Excerpt(None, [Entry(b"\1", index, 1) for index in range(2, count + 2)]), Records()
    assert [len(records.feed(chunk)) for chunk in chunks_of(excerpt, 1 << 20)] == counts


def test_an_excerpt_detects_any_flipped_bit_or_zeroed_range_in_its_checkpoint(store, tmp_path):
    path = tmp_path / "checkpoint-1-1"
    data = path.read_bytes()
    with closing(store.open(1)) as file:
        start, end, _ = blocks_span(file)
    number = int.from_bytes(data, "little")
    flipped = [(number ^ 1 << bit).to_bytes(len(data), "little") for bit in range(8 * start, 8 * end)]
    for damaged in (*flipped, data[:start] + bytes(16) + data[start + 16 :]):
        with path.open("r+b") as file:
            file.write(damaged)
        with pytest.raises(CheckpointCorrupt):
            list(chunks_of(Excerpt(store.open(1), []), 20))
