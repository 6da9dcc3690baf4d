"""A part of a history on its way to another node. It is decoded, so it cannot be in the compiled ``history``."""

from __future__ import annotations

import msgspec


class Excerpt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The entries behind ``after`` up to ``until``, laid out as in a ``dkv.kv.history.Segment``."""

    after: int
    until: int
    entries: list[int]
    ends: list[int]
    keys: list[str]
    records: list[bytes]
