"""Lazy deletion of large prefixes: the keys become invisible at once, and their rows are removed later.

Removing a million rows in one log entry would stall every node for seconds. So the entry that deletes a prefix only
removes its keys from the sorted key index (``key_order``), and records the prefix and the entry's log index. From then
on the older rows with that prefix are *hidden*: no read, write or comparison sees them. Each later entry removes some
hidden rows, in key order.

Invariant: which rows are hidden depends only on the rows and the list of deletions. Which rows an entry removes depends
only on the hidden rows. So all nodes have the same state at the same log index, even if a node loaded a checkpoint in
between.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from dkv.kv.digest import hash_part
from dkv.kv.key_order import KeyOrder

DELETIONS_MAX = 16
"""The maximum number of prefix deletions whose rows are still being removed. Each read has to check all of them."""

CLEARED_ROWS_MAX: Final = 500
"""The maximum number of rows of deleted prefixes that one log entry removes, which takes 1 to 2 ms.

If a deleted prefix has at most this many keys, all its rows are removed at once.
"""

EXPIRED_KEYS_MAX: Final = 10_000
"""The maximum number of expired keys that a prefix deletion examines to report an exact count of deleted keys.

Keys that have expired but are still stored should not count as deleted. Examining one takes a microsecond. If there are
more of them than this limit, they are not examined, and the reported count includes them.
"""

_encode = msgspec.msgpack.Encoder().encode


class Deletion:
    """A deleted prefix whose rows have not all been removed yet.

    ``index`` is the log index of the deletion. ``order`` holds the keys that are already invisible but still stored.
    """

    __slots__ = ("index", "order", "prefix")

    def __init__(self, prefix: str, index: int, order: KeyOrder) -> None:
        self.prefix = prefix
        self.index = index
        self.order = order

    def hides(self, key: str, revision: int) -> bool:
        """Return whether this deletion covers a row: the key has the prefix, and the row was written before the
        deletion.

        Comparing ``revision`` with the deletion's log index is enough, because no write shares a log entry with a
        prefix deletion.
        """
        return revision < self.index and key.startswith(self.prefix)


def find(deletions: Iterable[Deletion], key: str, revision: int) -> Deletion | None:
    """Return the oldest pending prefix deletion that covers the row with this key and revision, or None."""
    for deletion in deletions:
        if deletion.hides(key, revision):
            return deletion
    return None


def described(deletions: Iterable[Deletion]) -> list[tuple[str, int]]:
    """The prefix and index of each deletion, oldest first, as a checkpoint holds them."""
    return [(deletion.prefix, deletion.index) for deletion in deletions]


def digest(deletions: Iterable[Deletion]) -> int:
    """Return the contribution of the pending prefix deletions to the state's hash.

    It is 0 if there are none, so that the hash matches that of dkv versions without lazy deletion.
    """
    pairs = described(deletions)
    return hash_part(_encode(pairs)) if pairs else 0
