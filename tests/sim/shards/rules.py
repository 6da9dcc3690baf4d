"""The eight invariants of a sharded cluster."""

from enum import IntEnum


class Rule(IntEnum):
    OWNER = 1
    """A slot has at most one owner, and its epoch only grows."""
    DURABLE = 2
    """An acknowledged write is in its owner's state, on a majority."""
    FRESH = 3
    """A revision never falls, and no read is stale."""
    CLOSING = 4
    """A replica closes only when neither its voters nor the table name it."""
    ATOMIC = 5
    """A transaction happens everywhere or nowhere, and once. No lock is left."""
    CUT = 6
    """A read of several keys shows one moment, with everything that ended before it began."""
    ONCE = 7
    """An id has one answer across moves, or is refused for its mark, and an expired key stays gone."""
    EVEN = 8
    """After peace the placement is as the table says, and even."""


class Broken(AssertionError):
    def __init__(self, rule: Rule, what: str) -> None:
        super().__init__(f"invariant {rule.value} ({rule.name.lower()}): {what}")
        self.rule = rule
