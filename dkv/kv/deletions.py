"""Lazy deletion of large prefixes: the keys become invisible at once, and their rows are removed later.

Removing a million rows in one entry would stall every node for seconds. So the entry that deletes a prefix only cuts
its keys out of the sorted index of keys (``key_order``), and records the prefix and its own index. From then on the
older rows of that prefix are *hidden*: no read, write or comparison sees them. Each later entry removes some of them,
in key order.

Invariant: the rows and the list of deletions alone decide which rows are hidden, and the hidden rows alone decide which
ones an entry removes. So all nodes have the same state at the same index, even a node that loaded a checkpoint in
between.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from dkv.kv.digest import hash_part
from dkv.kv.key_order import KeyOrder

DELETIONS_MAX = 16
"""How many deletions may be pending at once. Each read checks all of them."""

CLEARED_ROWS_MAX: Final = 500
"""The most hidden rows that one entry removes, which takes one to two milliseconds. A prefix with at most this many
keys is removed at once.
"""

EXPIRED_KEYS_MAX: Final = 10_000
"""The most expired keys that a deletion checks, at a microsecond each, in order to leave them out of the count that it
reports. If more expired keys still have rows, the count includes them.
"""

_encode = msgspec.msgpack.Encoder().encode


class Deletion:
    """A deleted prefix whose rows are not all removed yet. ``index`` is its entry, and ``order`` has the hidden
    keys.
    """

    __slots__ = ("index", "order", "prefix")

    def __init__(self, prefix: str, index: int, order: KeyOrder) -> None:
        self.prefix = prefix
        self.index = index
        self.order = order

    def hides(self, key: str, revision: int) -> bool:
        """Whether the row was written before this deletion. The deletion is alone in its entry, so no earlier write has
        the same index.
        """
        return revision < self.index and key.startswith(self.prefix)


def find(deletions: Iterable[Deletion], key: str, revision: int) -> Deletion | None:
    """Return the oldest deletion that hides the row, or None."""
    for deletion in deletions:
        if deletion.hides(key, revision):
            return deletion
    return None


def described(deletions: Iterable[Deletion]) -> list[tuple[str, int]]:
    """The prefix and index of each deletion, oldest first, as a checkpoint holds them."""
    return [(deletion.prefix, deletion.index) for deletion in deletions]


def digest(deletions: Iterable[Deletion]) -> int:
    """Return what the pending deletions add to the state's digest (hash). That is 0 if there are none, as in versions
    without lazy deletion.
    """
    pairs = described(deletions)
    return hash_part(_encode(pairs)) if pairs else 0
