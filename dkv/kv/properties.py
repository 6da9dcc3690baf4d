"""A table of the properties of each kind of command, with one row for each ``Op``.

Batching, routing, the quota and the feature level check all use this table to classify commands. No field has a
default, and no property is derived from an op's number. So a new op cannot be used until all its properties are filled
in.
"""

from collections.abc import Callable
from enum import Enum, auto
from typing import Final, NamedTuple

from dkv.kv.commands import Op


class Subject(Enum):
    """What a command acts on."""

    KEY = auto()
    TRANSACTION = auto()
    """The command acts on the keys of the transaction that is encoded in its value."""
    PREFIX = auto()
    LOCK = auto()
    STEP = auto()
    """The command is a step of a two-phase commit, or of a move of slots between Raft groups."""
    TIME = auto()


class Space(Enum):
    """How a node treats the command when its memory or its disk is full."""

    TAKES = auto()
    """The command may add to the state, so it is refused when memory or disk is full."""
    NEUTRAL = auto()
    """The command is accepted when memory is full, and refused when the disk is."""
    FREES = auto()
    """The command is accepted when memory is full, and may use the reserved disk space (``dkv.raft.storage.space``).

    This is for commands that free space, and for commands that a client needs to keep a lock that it holds.
    """


class Properties(NamedTuple):
    """One row of ``PROPERTIES``."""

    subject: Subject
    level: int
    """The lowest feature level at which the command may be proposed (``features``)."""
    space: Space
    revises_key: bool
    """Whether the command gives ``Command.key`` a new revision.

    If so, no other request in the same log entry may write that key.
    """
    is_urgent: bool
    """Whether the command is exempt from write throttling (``dkv.raft.pacing``).

    Delaying such a command would also delay other requests that are waiting for the keys or the lock that it affects.
    """


# fmt: off
PROPERTIES: Final = {
    #                              subject              level  space          revises_key  is_urgent
    Op.SET:             Properties(Subject.KEY,         1,     Space.TAKES,   True,        False),
    Op.DELETE:          Properties(Subject.KEY,         1,     Space.FREES,   True,        False),
    Op.GET:             Properties(Subject.KEY,         1,     Space.NEUTRAL, False,       False),
    Op.CLOCK:           Properties(Subject.TIME,        1,     Space.NEUTRAL, False,       False),
    Op.TXN:             Properties(Subject.TRANSACTION, 2,     Space.TAKES,   False,       True),
    Op.DELETE_PREFIX:   Properties(Subject.PREFIX,      2,     Space.FREES,   False,       True),
    Op.RENEW:           Properties(Subject.KEY,         2,     Space.NEUTRAL, False,       True),
    Op.LOCK:            Properties(Subject.LOCK,        2,     Space.TAKES,   False,       True),
    Op.RENEW_LOCK:      Properties(Subject.LOCK,        2,     Space.FREES,   False,       True),
    Op.UNLOCK:          Properties(Subject.LOCK,        2,     Space.FREES,   False,       True),
    # Level 1, because sharding checks the level itself before it begins.
    Op.SHARD:           Properties(Subject.STEP,        1,     Space.TAKES,   False,       True),
    Op.REVOKE_LOCK:     Properties(Subject.LOCK,        5,     Space.FREES,   False,       True),
    Op.INCR:            Properties(Subject.KEY,         7,     Space.TAKES,   True,        False),
    Op.SET_KEEPING_TTL: Properties(Subject.KEY,       7,     Space.TAKES,   True,        False),
}
# fmt: on


def _ops(has: Callable[[Properties], bool]) -> frozenset[Op]:
    return frozenset(op for op in Op if has(PROPERTIES[op]))


# The table's columns as sets of ops, for code that tests every command.
KEYED: Final = _ops(lambda row: row.subject is Subject.KEY)
ON_LOCKS: Final = _ops(lambda row: row.subject is Subject.LOCK)
UNROUTED: Final = _ops(lambda row: row.subject in (Subject.LOCK, Subject.STEP))
"""The ops whose Raft group is not chosen by hashing a key: lock commands and internal sharding steps."""
REVISING: Final = _ops(lambda row: row.revises_key)
URGENT: Final = _ops(lambda row: row.is_urgent)
GROWING: Final = _ops(lambda row: row.space is Space.TAKES)
FREEING: Final = _ops(lambda row: row.space is Space.FREES)

SETS: Final = frozenset({Op.SET, Op.SET_KEEPING_TTL})
"""The ops that store ``Command.value`` under a key, and whose reply to the client repeats that value."""
IN_TRANSACTIONS: Final = SETS | {Op.DELETE, Op.GET, Op.RENEW}
"""The ops that are allowed inside a transaction.

None of them can fail when it is applied, so a transaction's branch never stops halfway.
"""
