"""The format in which a checkpoint stores the state: a sequence of blocks from ``Meta`` to ``End``.

The blocks in between hold the rows, the idempotency ids with their results, the locks, and the most recent changes. A
block is small enough to be encoded, written or read without stalling the event loop. It holds up to about 128 KiB and
500 items, but always at least one item, even if that is a value of 1 MiB. ``End`` holds the item counts and the state's
hash, so an incomplete state fails to load.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from itertools import accumulate, chain, islice
from operator import add

import msgspec

from dkv.kv import features
from dkv.kv.commands import UNREADABLE
from dkv.kv.locks import Lock, Locks, parts
from dkv.kv.sharded.entries import Record, ShardBlock
from dkv.kv.structs import BLOCK_BYTES as BLOCK_BYTES
from dkv.kv.structs import BLOCK_ITEMS as BLOCK_ITEMS
from dkv.kv.structs import BadBlocks as BadBlocks
from dkv.kv.structs import HistoryBlock as HistoryBlock
from dkv.kv.structs import HorizonBlock as HorizonBlock
from dkv.kv.structs import TransientHorizonBlock

FORMAT = 4
"""The version number of the checkpoint format that is written from feature level 2 on (see ``features``).

This format allows binary values, and stores the revision at which each key was created. It also stores the history of
recent changes, after the rows.
"""
FORMAT_OF_LEVEL_1 = 3
FORMAT_OF_BLAKE2 = 2
"""The oldest format, whose rows were hashed with BLAKE2 (see ``rows.rehashed``)."""
FORMATS = (FORMAT, FORMAT_OF_LEVEL_1, FORMAT_OF_BLAKE2)
"""All formats that can be loaded."""


class Meta(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1, forbid_unknown_fields=True):
    """The first block of a checkpoint.

    ``index`` is the index of the last applied log entry. ``clock_ms`` is the replicated clock by which keys expire.
    """

    format: int
    index: int
    clock_ms: int


class RowsBlock(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2, forbid_unknown_fields=True):
    """A checkpoint block with keys and their encoded rows (see ``rows``), in no particular order.

    Besides users' keys, it may hold dkv's internal system keys.
    """

    records: dict[str, bytes]


class IdsBlock(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3, forbid_unknown_fields=True):
    """A checkpoint block with encoded groups of idempotency ids and their stored results, oldest first."""

    groups: list[bytes]


class End(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4, forbid_unknown_fields=True):
    """The last block of a checkpoint, with the item counts and the hash (*digest*) of the whole state.

    After loading a checkpoint, a node checks its state against these values.
    """

    rows: int
    system_rows: int
    ids: int
    digest: str


class DeletionsBlock(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6, forbid_unknown_fields=True):
    """A checkpoint block with the deleted prefixes whose rows have not all been removed yet (see ``deletions``).

    Each prefix comes with the index of the log entry that deleted it. The block is written only if there are such
    prefixes, and it comes before all rows.
    """

    deletions: list[tuple[str, int]]


class LocksBlock(msgspec.Struct, frozen=True, array_like=True, tag=7, forbid_unknown_fields=True):
    """A checkpoint block with locks and their names, in no particular order.

    ``token`` is the most recent fencing token that was issued for any lock. The block is written only if a lock has
    ever been granted.
    """

    token: int
    locks: list[tuple[str, Lock]]


Block = (
    Meta
    | ShardBlock
    | DeletionsBlock
    | RowsBlock
    | IdsBlock
    | HorizonBlock
    | TransientHorizonBlock
    | LocksBlock
    | HistoryBlock
    | End
)


def format_at(feature_level: int) -> int:
    """The checkpoint format to write at this feature level. All members of the cluster must be able to read it."""
    return FORMAT if feature_level >= features.TRANSACTIONS else FORMAT_OF_LEVEL_1


encode = msgspec.msgpack.Encoder().encode
_decoder: msgspec.msgpack.Decoder[Block] = msgspec.msgpack.Decoder(Block)


def decode(data: bytes) -> Block:
    """Decode one block. Raises ``BadBlocks``."""
    try:
        return _decoder.decode(data)
    except UNREADABLE as error:
        raise BadBlocks(f"A block of the snapshot cannot be read: {error}.") from None


_NO_CHANGES = encode(HistoryBlock(0, [], [], [], [bytes(2**16)]))[: -(2**16) - 4]
"""The beginning of a history block without entries, up to the four bytes with the length of its one unused record."""


def without_recent_changes(block: bytes) -> bytes:
    """Replace the changes that a block holds for watches by zeros. The size stays, since a backup announces it."""
    length = len(block) - len(_NO_CHANGES) - 4
    is_history = block[:2] == _NO_CHANGES[:2]
    return _NO_CHANGES + length.to_bytes(4) + bytes(length) if is_history and length >= 0 else block


def rows_blocks(parts: Iterable[dict[str, bytes]]) -> Iterator[bytes]:
    """Encode rows as checkpoint blocks.

    Each dict in ``parts`` holds up to ``BLOCK_ITEMS`` encoded rows. A dict is fetched only when it is needed, and is
    split into several blocks if it exceeds ``BLOCK_BYTES``.
    """
    for part in parts:
        ends = list(accumulate(map(add, map(len, part), map(len, part.values()))))
        if ends[-1] <= BLOCK_BYTES:
            yield encode(RowsBlock(part))
            continue
        pairs = iter(part.items())
        first = 0
        taken_bytes = 0
        while first < len(ends):
            last = max(first + 1, bisect_right(ends, taken_bytes + BLOCK_BYTES))
            yield encode(RowsBlock(dict(islice(pairs, last - first))))
            first = last
            taken_bytes = ends[last - 1]


def ids_blocks(groups: Iterable[bytes], horizon: HorizonBlock) -> Iterator[bytes]:
    """Encode the idempotency table as blocks."""
    if horizon.is_saved:
        yield encode(horizon)
    block: list[bytes] = []
    size = 0
    for group in groups:
        if block and (size + len(group) > BLOCK_BYTES or len(block) == BLOCK_ITEMS):
            yield encode(IdsBlock(block))
            block = []
            size = 0
        block.append(group)
        size += len(group)
    if block:
        yield encode(IdsBlock(block))


def locks_blocks(locks: Locks) -> Iterator[bytes]:
    """Encode the locks as blocks. The locks are captured now, and the blocks are made lazily."""
    token = locks.token
    items = locks.items()
    if not token:
        return iter(())
    return (encode(LocksBlock(token, part)) for part in chain(parts(items, BLOCK_ITEMS), () if items else ([],)))


def shard_blocks(first: ShardBlock, records: list[Record], journal: dict[str, int]) -> Iterator[bytes]:
    """Encode a Raft group's sharding state as checkpoint blocks.

    ``journal`` lists the keys that have changed during a running move of slots (hash classes of keys) to another group.
    That may be every key in those slots, so the blocks are produced lazily.
    """
    yield encode(first)
    for record in records:
        yield encode(ShardBlock(records=[record]))
    changes = iter(journal.items())
    while part := list(islice(changes, BLOCK_ITEMS)):
        yield encode(ShardBlock(journal=part))


def followed_by(blocks: Iterator[bytes], end: Callable[[], None]) -> Iterator[bytes]:
    """Wrap ``blocks`` so that ``end`` is called when the iterator is exhausted, closed or dropped."""

    def guarded() -> Iterator[bytes]:
        try:
            yield b""
            yield from blocks
        finally:
            end()

    begun = guarded()
    next(begun)  # A generator that was never started would not run its "finally".
    return begun
