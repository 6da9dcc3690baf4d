"""Which of the 256 slots a key belongs to. Nodes and clients agree on this for ever."""

from __future__ import annotations

from typing import Final
from zlib import crc32

SLOTS: Final = 256
HOME: Final = 1
"""The group in which every node votes. It keeps the table of slots, the members, the tokens and the locks."""
HEADER: Final = "X-DKV-Shards"
"""The version of the answering node's table, in each reply of a sharded cluster."""


def slot_of(key: str) -> int:
    """What stands between the first ``{`` and the next ``}`` is hashed alone, unless it is empty."""
    if "{" in key:
        tag, brace, _ = key.partition("{")[2].partition("}")
        if tag and brace:
            key = tag
    return crc32(key.encode()) % SLOTS
