"""Prefixes that were deleted while they had many keys: gone for everybody at once, cleared away later.

To remove a million rows in one entry would stall every node for seconds. So the entry that deletes a prefix only cuts
its keys out of the order (``key_order``) and remembers prefix and index; from then on no read, write or comparison sees
a row of that prefix that is older. Each later entry removes some of them, in the order of their keys.

Invariant: which rows are hidden follows from the rows and the list of deletions alone, and what an entry removes from
the hidden rows alone. So all nodes have the same state at the same index, also one that loaded a checkpoint in between.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from dkv.kv.digest import hash_part
from dkv.kv.key_order import KeyOrder

DELETIONS_MAX = 16
"""That wait to be cleared at once: each read looks at all of them."""

CLEARED_ROWS_MAX: Final = 500
"""Removed with an entry: one to two milliseconds, after which others have their turn. A prefix with no more keys is
cleared at once."""

EXPIRED_KEYS_MAX: Final = 10_000
"""Keys that expired and wait to be removed are no part of the number that a deletion tells, if there are no more of
them than these: to look at each takes a microsecond."""

_encode = msgspec.msgpack.Encoder().encode


class Deletion:
    """``index``: of its entry. ``order``: the keys of the rows that it hides."""

    __slots__ = ("index", "order", "prefix")

    def __init__(self, prefix: str, index: int, order: KeyOrder) -> None:
        self.prefix, self.index, self.order = prefix, index, order

    def hides(self, key: str, revision: int) -> bool:
        """Its entry has no other command, so a row of the same index was written by none before it."""
        return revision < self.index and key.startswith(self.prefix)


def find(deletions: Iterable[Deletion], key: str, revision: int) -> Deletion | None:
    """The one that hides the row: the oldest, where several would."""
    for deletion in deletions:
        if deletion.hides(key, revision):
            return deletion
    return None


def described(deletions: Iterable[Deletion]) -> list[tuple[str, int]]:
    """As a checkpoint holds them, oldest first."""
    return [(deletion.prefix, deletion.index) for deletion in deletions]


def digest(deletions: Iterable[Deletion]) -> int:
    """Their part of the state's; 0 for none, as for all states before there were any."""
    pairs = described(deletions)
    return hash_part(_encode(pairs)) if pairs else 0
