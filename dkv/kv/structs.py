"""The structs of the state machine that nodes decode: pages, answers to idempotency ids, excerpts of a history. A
compiled module cannot hold such structs, so they stand here.
"""

from __future__ import annotations

import msgspec

from dkv.kv.commands import Id, Result, Row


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
    """What a command with this id did (``commands.fingerprint``) and how it ended."""

    id: Id
    fingerprint: bytes
    result: Result


class Group(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Ids of the entry at ``index``, first used when the state's clock stood at ``time_ms``."""

    index: int
    time_ms: int
    answers: list[Answer]


class Excerpt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The entries behind ``after`` up to ``until``, laid out as in a ``dkv.kv.history.Segment``."""

    after: int
    until: int
    entries: list[int]
    ends: list[int]
    keys: list[str]
    records: list[bytes]
