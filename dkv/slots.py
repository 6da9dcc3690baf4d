"""Maps each key to one of 256 slots. Nodes and clients share this mapping, and it must never change."""

from typing import Final
from zlib import crc32

SLOTS: Final = 256
HOME: Final = 1
"""The id of the home group: the Raft group in which every node votes. It stores the table that maps slots to groups,
the members, the tokens and the locks.
"""
HEADER: Final = "X-DKV-Shards"
"""The HTTP header, in each reply of a sharded cluster, that carries the version of the answering node's slot table."""


def tag_of(key: str) -> str:
    """Return the key's tag: the text between the first ``{`` and the next ``}``, or "" if there is no such pair."""
    tag, brace, _ = key.partition("{")[2].partition("}")
    return tag if brace else ""


def slot_of(key: str) -> int:
    """Return the key's slot. If the key has a tag, only the tag is hashed, so keys with the same tag stay together."""
    return crc32(((tag_of(key) or key) if "{" in key else key).encode()) % SLOTS
