"""What a page is asked for, and what it holds. Nodes decode both, so they cannot be in the compiled ``pages``."""

from __future__ import annotations

import msgspec

from dkv.kv.commands import Row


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
