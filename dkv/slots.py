"""Which of the 256 slots a key belongs to. Nodes and clients agree on this for ever."""

from __future__ import annotations

from typing import Final
from zlib import crc32

SLOTS: Final = 256
HOME: Final = 1
"""The group in which every node votes. It keeps the table of slots, the members, the tokens and the locks."""
HEADER: Final = "X-DKV-Shards"
"""The version of the answering node's table, in each reply of a sharded cluster."""


def tag_of(key: str) -> str:
    """What stands between the first ``{`` and the next ``}``; empty if there is no such pair."""
    tag, brace, _ = key.partition("{")[2].partition("}")
    return tag if brace else ""


def slot_of(key: str) -> int:
    """A key's tag is hashed alone, so keys with one tag stay together."""
    return crc32(((tag_of(key) or key) if "{" in key else key).encode()) % SLOTS
