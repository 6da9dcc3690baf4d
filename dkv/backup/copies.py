"""These functions inspect a frozen state and copy it for another cluster, block by block and without loading it.
``restore`` uses them for backups of format 1.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from dkv.kv import blocks, deletions, features
from dkv.kv.blocks import BadBlocks
from dkv.kv.commands import SYSTEM_PREFIX, UNREADABLE, Row
from dkv.kv.deletions import Deletion
from dkv.kv.digest import DIGEST_BYTES, digest_hex, number
from dkv.kv.key_order import KeyOrder
from dkv.kv.sharded.entries import ShardBlock


class Survey(NamedTuple):
    """``keys`` counts those of users, as ``KeyValue.count`` does. ``token`` is the greatest that a lock has had."""

    keys: int
    token: int
    feature_level: int


def survey(data: Iterator[bytes]) -> Survey:
    """What the blocks of ``KeyValue.freeze`` amount to. Raises ``BadBlocks``."""
    meta = block = blocks.decode(next(data, b""))
    if not isinstance(meta, blocks.Meta) or meta.format not in blocks.FORMATS:
        raise BadBlocks(f"The state begins with {meta!r:.100}, which is of no format that this version reads.")
    hidden, token, level = 0, 0, features.FIRST
    pending: list[Deletion] = []
    for block in map(blocks.decode, data):
        if isinstance(block, blocks.DeletionsBlock):
            pending = [Deletion(prefix, index, KeyOrder()) for prefix, index in block.deletions]
        elif isinstance(block, blocks.LocksBlock):
            token = block.token
        elif isinstance(block, blocks.RowsBlock):
            if features.KEY in block.records:
                level = features.level_in({features.KEY: _row(block.records[features.KEY])})
            if pending:
                hidden += sum(_is_hidden(pending, key, record) for key, record in block.records.items())
    if not isinstance(block, blocks.End):
        raise BadBlocks("The state ends before its last block.")
    return Survey(block.rows - hidden, token, level)


def _is_hidden(pending: Iterable[Deletion], key: str, record: bytes) -> bool:
    return not key.startswith(SYSTEM_PREFIX) and deletions.find(pending, key, _row(record).revision) is not None


def _row(record: bytes) -> Row:
    try:
        return msgspec.msgpack.decode(record[DIGEST_BYTES:], type=Row)
    except UNREADABLE as error:
        raise BadBlocks(f"A row cannot be read: {error}.") from None


def copy(data: Iterable[bytes], index: int, without: tuple[str, ...]) -> Iterator[bytes]:
    """The same state as of ``index``, without the system rows that begin with one of ``without``.

    The history of changes stays behind, because no watch goes on in another cluster. Raises ``BadBlocks``.
    """
    assert all(prefix.startswith(SYSTEM_PREFIX) for prefix in without), f"{without} would drop keys of users"
    dropped: list[bytes] = []
    for item in data:
        block = blocks.decode(item)
        if isinstance(block, ShardBlock):
            raise BadBlocks("The state is that of one group among several, and lacks the keys of the others.")
        if isinstance(block, blocks.Meta):
            assert index >= block.index, f"a state at {block.index} cannot go back to {index}"
            yield blocks.encode(replace(block, index=index))
        elif isinstance(block, blocks.RowsBlock) and min(block.records, default="").startswith(SYSTEM_PREFIX):
            dropped += [block.records.pop(key) for key in list(block.records) if key.startswith(without)]
            yield blocks.encode(block)
        elif isinstance(block, blocks.End):
            digest = int(block.digest, 16) - sum(number(record[:DIGEST_BYTES]) for record in dropped)
            yield blocks.encode(replace(block, system_rows=block.system_rows - len(dropped), digest=digest_hex(digest)))
        elif not isinstance(block, blocks.HistoryBlock):
            yield item
