"""The family ``corruption``: what becomes of one file."""

import random
from collections.abc import Collection

from dkv.raft.storage.journal import BLOCK_BYTES
from dkv.raft.storage.log_files import JOURNAL
from tests.sim.files import MemoryFiles

WAYS = ("flip-bit", "zero-block", "zero-run", "unreadable-block", "cut-file", "lose-file")


def with_bit_flipped(data: bytes, at: int, bit: int) -> bytes:
    return data[:at] + bytes([data[at] ^ 1 << bit]) + data[at + 1 :]


def with_block(data: bytes, at: int, block: bytes) -> bytes:
    """The block that begins at ``at`` holds ``block``, and zeros behind it. The file keeps its size."""
    size_bytes = len(data[at : at + BLOCK_BYTES])
    return data[:at] + block[:size_bytes].ljust(size_bytes, b"\0") + data[at + size_bytes :]


def with_zeros(data: bytes, at: int, end: int) -> bytes:
    """As after a lost extent. The file keeps its size."""
    return data[:at] + bytes(len(data[at:end])) + data[end:]


def corrupted(data: bytes, way: str, rng: random.Random) -> bytes | None:
    """``data`` is not empty. None: the file is gone. Half of all bits lie near the start of a block, as records do."""
    block_at = rng.randrange(0, len(data), BLOCK_BYTES)
    at = block_at + rng.randrange(min(len(data) - block_at, rng.choice((128, BLOCK_BYTES))))
    if way == "flip-bit":
        return with_bit_flipped(data, at, rng.randrange(8))
    if way == "zero-block":
        return with_block(data, block_at, b"")
    if way == "zero-run":
        return with_zeros(data, rng.choice((block_at, at)) // rng.choice((1, 2, 8)), rng.randint(at, 2 * len(data)) + 1)
    assert way in WAYS, f"no damage is called {way}"
    return data[: rng.choice((block_at, at))] if way == "cut-file" else None


def corrupt(files: MemoryFiles, rng: random.Random, spared: Collection[str] = ()) -> tuple[str, str]:
    """Returns the way, and the name of the file. The journal is hit more often than all others together."""
    contents = files.contents()
    names = [name for name, data in contents.items() if data and name not in spared]
    way, name = rng.choice(WAYS), JOURNAL if JOURNAL in names and rng.random() < 0.5 else rng.choice(names)
    if way == "unreadable-block":
        files.make_unreadable(name, rng.randrange(0, len(contents[name]), BLOCK_BYTES))
    else:
        files.damage(name, corrupted(contents[name], way, rng))
    return way, name
