"""The structs of the state machine that nodes decode: pages, answers to idempotency ids, parts of a history. A
compiled module cannot hold such structs, so they stand here.
"""

from __future__ import annotations

import msgspec

from dkv.kv.commands import Id, Result, Row

BLOCK_BYTES = 128 * 1024
BLOCK_ITEMS = 500
"""Of a checkpoint's blocks. Rows of 100 bytes then make blocks of 75 kB, in 0.3 ms. A request needs two or three passes
of the loop, and waits for as many blocks while a checkpoint is written."""


class Query(msgspec.Struct, frozen=True, gc=False):
    """Keys that begin with ``prefix``, behind ``after``, up to ``limit`` of them. ``keys_only``: values are ""."""

    prefix: str
    after: str
    limit: int
    keys_only: bool


class Page(msgspec.Struct, frozen=True):
    """``rows`` in order. ``last``: the next page begins behind this key; None: nothing is there. ``clock_ms``: by which
    the rows had not expired."""

    rows: list[tuple[str, Row]]
    last: str | None
    clock_ms: int


class Answer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a command with this id did (``idempotency.fingerprint``) and how it ended."""

    id: Id
    fingerprint: bytes
    result: Result


class Run(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The answers to numbered ids of one ``block`` (``id_runs``). The three byte strings have an item for each id: its
    place in the block, its fingerprint, and which of the ``results`` it got."""

    block: Id
    places: bytes
    fingerprints: bytes
    outcomes: bytes
    results: list[Result]


class Group(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Ids of the entry at ``index``, first used when the state's clock stood at ``time_ms``: single ``answers``, or a
    ``run``. None of them came with a greater mark than ``mark``."""

    index: int
    time_ms: int
    answers: list[Answer]
    mark: int = 0
    run: Run | None = None


class AnswerId(msgspec.Struct, frozen=True, array_like=True, gc=False):
    id: Id


class GroupIds(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A ``Group``, read without the fingerprints and results of its single answers."""

    index: int
    time_ms: int
    answers: list[AnswerId]
    mark: int = 0
    run: Run | None = None


class HorizonBlock(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=9, forbid_unknown_fields=True):
    """What a table of ids knows of the ids that it no longer has; in a checkpoint only once there has been a marked
    one. ``floor``: the greatest of their marks. ``inherited_ms``: up to when, on the state's clock, the groups from
    which ids came here had forgotten some."""

    floor: int = 0
    inherited_ms: int = 0


class Excerpt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The entries behind ``after`` up to ``until``, laid out as in a ``dkv.kv.history.Segment``."""

    after: int
    until: int
    entries: list[int]
    ends: list[int]
    keys: list[str]
    records: list[bytes]


class HistoryBlock(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5, forbid_unknown_fields=True):
    """Whole entries of the history (``history``), from format 4 on; no part of the state that ``End`` tells of.
    ``oldest``: behind which entry the first block begins; ``ends``: where the changes of each entry end. A record is
    None where it is the very one of the rows: most are."""

    oldest: int
    entries: list[int]
    ends: list[int]
    keys: list[str]
    records: list[bytes | None]


class BadBlocks(Exception):
    """Blocks that are not one whole state as ``freeze`` writes it."""
