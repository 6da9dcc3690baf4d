"""The state machine's structs that nodes decode: pages, answers to idempotency ids, and parts of a history.

They have a module of their own because a module compiled with mypyc cannot define such structs.
"""

from __future__ import annotations

import msgspec

from dkv.kv.commands import Id, Result, Row

BLOCK_BYTES = 128 * 1024
BLOCK_ITEMS = 500
"""A checkpoint's block has at most about ``BLOCK_BYTES`` and ``BLOCK_ITEMS``. Rows of 100 bytes then make blocks of 75
kB, which take 0.3 ms each. A request needs two or three passes of the event loop, so while a checkpoint is written it
is delayed by two or three blocks.
"""


class Query(msgspec.Struct, frozen=True, gc=False):
    """A request for one page: up to ``limit`` keys with this prefix, after the key ``after``.

    With ``keys_only`` all values are "". With a ``delimiter``, all keys that have it after the prefix are given as
    their *folder*: the key up to and including its first such delimiter, with a row at revision 0.
    """

    prefix: str
    after: str
    limit: int
    keys_only: bool
    delimiter: str = ""


class Page(msgspec.Struct, frozen=True):
    """One page of a scan, with its ``rows`` in key order.

    The next page begins after the key ``last``, which is None on the last page. ``clock_ms`` is the state's clock by
    which expiry was judged.
    """

    rows: list[tuple[str, Row]]
    last: str | None
    clock_ms: int


class Answer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The remembered answer to an idempotency id, with its command's fingerprint (``idempotency.fingerprint``)."""

    id: Id
    fingerprint: bytes
    result: Result


class Run(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The packed answers to numbered ids of one ``block`` (see ``id_runs``).

    The three byte strings have an item for each id: its place in the block, its fingerprint, and the position of its
    result in ``results``.
    """

    block: Id
    places: bytes
    fingerprints: bytes
    outcomes: bytes
    results: list[Result]


class Group(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Idempotency ids of the entry at ``index``, stored and forgotten together: either single ``answers`` or a ``run``.

    ``time_ms`` is the state's clock at that entry. None of the ids came with a greater mark than ``mark``.
    """

    index: int
    time_ms: int
    answers: list[Answer]
    mark: int = 0
    run: Run | None = None


class AnswerId(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An ``Answer`` of which only the id is decoded."""

    id: Id


class GroupIds(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A ``Group``, read without the fingerprints and results of its single answers."""

    index: int
    time_ms: int
    answers: list[AnswerId]
    mark: int = 0
    run: Run | None = None


class HorizonBlock(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=9, forbid_unknown_fields=True):
    """What an idempotency table knows about the ids that it has forgotten.

    The block is saved once an id with a mark has been forgotten. ``floor`` is the greatest mark of any forgotten id
    (see ``idempotency``). ``inherited_ms`` concerns the Raft groups from which keys have moved here: it is the time, on
    this state's clock, up to which those groups had forgotten ids.
    """

    floor: int = 0
    inherited_ms: int = 0

    @property
    def is_saved(self) -> bool:
        return self.floor > 0 or isinstance(self, TransientHorizonBlock)


class TransientHorizonBlock(HorizonBlock, frozen=True, tag=10):
    """The horizon of a table that has forgotten transient ids, the greatest of whose marks is ``transient_floor``."""

    transient_floor: int = 0


class Excerpt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A piece of a history: the entries after ``after`` up to ``until``, laid out as in a ``history.Segment``."""

    after: int
    until: int
    entries: list[int]
    ends: list[int]
    keys: list[str]
    records: list[bytes]


class HistoryBlock(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5, forbid_unknown_fields=True):
    """A checkpoint block with whole entries of the history, from format 4 on. ``End`` does not cover these blocks.

    The saved history begins after the entry ``oldest``. ``ends`` has the offset at which each entry's changes end. A
    record is None if it equals the key's record among the checkpoint's rows, as most do.
    """

    oldest: int
    entries: list[int]
    ends: list[int]
    keys: list[str]
    records: list[bytes | None]


class BadBlocks(Exception):
    """The blocks are not one whole state as ``KeyValue.freeze`` writes it."""
