"""Inspects the state in a checkpoint, and copies it for a new cluster.

Both work block by block, without loading the whole state into memory. The module ``restore`` uses this for backups of
format 1, and the module ``survivors`` for a state that is not sharded.
"""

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
    """A summary of a checkpoint's state, as far as a restore needs it.

    ``keys`` counts users' keys, as ``KeyValue.count`` does. ``token`` is the greatest fencing token ever granted.
    """

    keys: int
    token: int
    feature_level: int


def survey(data: Iterator[bytes]) -> Survey:
    """Read the blocks of ``KeyValue.freeze`` and summarize them. Raises ``BadBlocks``."""
    meta = block = blocks.decode(next(data, b""))
    if not isinstance(meta, blocks.Meta) or meta.format not in blocks.FORMATS:
        raise BadBlocks(f"The snapshot has an unsupported format: its header is {meta!r:.100}.")
    hidden = 0
    token = 0
    level = features.FIRST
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
        raise BadBlocks("The snapshot is truncated: its last block is missing.")
    return Survey(block.rows - hidden, token, level)


def _is_hidden(pending: Iterable[Deletion], key: str, record: bytes) -> bool:
    return not key.startswith(SYSTEM_PREFIX) and deletions.find(pending, key, _row(record).revision) is not None


def _row(record: bytes) -> Row:
    try:
        return msgspec.msgpack.decode(record[DIGEST_BYTES:], type=Row)
    except UNREADABLE as error:
        raise BadBlocks(f"A row cannot be read: {error}.") from None


def copy(data: Iterable[bytes], index: int, without: tuple[str, ...]) -> Iterator[bytes]:
    """Copy the blocks of a checkpoint for a new cluster, whose state begins at the log index ``index``.

    The copy omits dkv's internal keys that begin with a prefix in ``without``. It also omits the history of changes,
    because a watch cannot be resumed in another cluster. Raises ``BadBlocks``.
    """
    assert all(prefix.startswith(SYSTEM_PREFIX) for prefix in without), f"{without} would drop keys of users"
    dropped: list[bytes] = []
    for item in data:
        block = blocks.decode(item)
        if isinstance(block, ShardBlock):
            raise BadBlocks("The snapshot holds only one group of a sharded cluster, and lacks the keys of the others.")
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
