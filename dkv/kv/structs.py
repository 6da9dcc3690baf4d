"""The state machine's structs that nodes decode: pages, answers to idempotency ids, history and transactions.

They have a module of their own because a module compiled with mypyc cannot define such structs.
"""

from enum import IntEnum
from typing import Any

import msgspec

from dkv.kv.commands import Command, Id, Result, Row

BLOCK_BYTES = 128 * 1024
BLOCK_ITEMS = 500
"""The approximate maximum number of items in one checkpoint block. ``BLOCK_BYTES`` limits the block's size.

With rows of 100 bytes, a block has 75 kB and takes 0.3 ms to process. While a checkpoint is being written, each
iteration of the event loop processes one block. A request needs two or three iterations, so it is delayed by two or
three blocks.
"""


class Query(msgspec.Struct, frozen=True, gc=False):
    """A request for one page of a scan: up to ``limit`` keys with this prefix, after the key ``after``.

    With ``keys_only``, all values are returned as "".

    With a ``delimiter``, keys are grouped into *folders*. For example, with the prefix ``a/`` and the delimiter ``/``,
    the keys ``a/b/1`` and ``a/b/2`` are returned as the single item ``a/b/``. The row of a folder has revision 0.

    With ``of_versions``, the page has the hidden rows of ``versions``, which no other query sees.
    """

    prefix: str
    after: str
    limit: int
    keys_only: bool
    delimiter: str = ""
    of_versions: bool = False


class Page(msgspec.Struct, frozen=True):
    """One page of a scan, with its ``rows`` in key order.

    The next page begins after the key ``last``, which is None on the last page. ``clock_ms`` is the state's clock by
    which expiry was judged.
    """

    rows: list[tuple[str, Row]]
    last: str | None
    clock_ms: int


class Answer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The remembered answer to an idempotency id, with its command's fingerprint (``idempotency.fingerprint``)."""

    id: Id
    fingerprint: bytes
    result: Result


class Run(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The results of several idempotency ids from one log entry, in a compact form (see ``id_runs``).

    The ids end in a number, like ``uuid-17``, and all lie in the same range of 256 numbers, which ``block`` names.
    Three byte strings have one item per id: ``places`` holds the id's position in that range, ``fingerprints`` the hash
    of its command, and ``outcomes`` the index of its result in ``results``.
    """

    block: Id
    places: bytes
    fingerprints: bytes
    outcomes: bytes
    results: list[Result]


class Group(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Idempotency ids of the log entry at ``index`` that are stored together and forgotten together.

    A group holds either individual ``answers`` or one packed ``run``. ``time_ms`` is the state's clock at that entry.
    ``mark`` is an upper bound of the call timestamps that came with these ids.
    """

    index: int
    time_ms: int
    answers: list[Answer]
    mark: int = 0
    run: Run | None = None


class AnswerId(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An ``Answer`` of which only the id is decoded."""

    id: Id


class GroupIds(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A partly decoded ``Group`` of idempotency ids. The fingerprints and results in ``answers`` are skipped."""

    index: int
    time_ms: int
    answers: list[AnswerId]
    mark: int = 0
    run: Run | None = None


class HorizonBlock(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=9, forbid_unknown_fields=True):
    """A checkpoint block that records how far the idempotency table has forgotten old ids.

    An id may have a *mark*, the time at which its call began. ``floor`` is the greatest mark of any forgotten id (see
    ``idempotency``). The block is saved once the table has forgotten an id with a mark.

    ``inherited_ms`` is set if keys have moved here from other Raft groups. Those groups had forgotten the ids up to
    this time, which is given on this group's clock.
    """

    floor: int = 0
    inherited_ms: int = 0

    @property
    def is_saved(self) -> bool:
        return self.floor > 0 or isinstance(self, TransientHorizonBlock)


class TransientHorizonBlock(HorizonBlock, frozen=True, tag=10):
    """A ``HorizonBlock`` for a table that has also forgotten ids that nodes made for forwarded writes.

    ``transient_floor`` is the greatest call timestamp (*mark*) among those ids.
    """

    transient_floor: int = 0


class Excerpt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A copied piece of a change history: the changes of the log entries after ``after``, up to ``until``.

    The lists have the same layout as in a ``history.Segment``.
    """

    after: int
    until: int
    entries: list[int]
    ends: list[int]
    keys: list[str]
    records: list[bytes]


class HistoryBlock(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5, forbid_unknown_fields=True):
    """A checkpoint block with a part of the change history. It exists from checkpoint format 4 on.

    The saved history begins after the log index ``oldest``. ``ends`` holds the offset at which each log entry's changes
    end. Usually a change's row is still the key's current row, which the checkpoint stores anyway. Its item in
    ``records`` is then None.

    The counts and the hash in the ``End`` block do not cover these blocks.
    """

    oldest: int
    entries: list[int]
    ends: list[int]
    keys: list[str]
    records: list[bytes | None]


class BadBlocks(Exception):
    """A snapshot cannot be loaded, because its blocks are not a complete state as written by ``KeyValue.freeze``."""


class CompareTarget(IntEnum):
    """Which property of a key a transaction compares.

    For a key that does not exist, the revision and the creation revision are 0, and the value is not equal to any
    operand.
    """

    VALUE = 0
    REVISION = 1
    CREATED = 2


class Relation(IntEnum):
    """The operator of a comparison, with the key's property on the left and the operand on the right."""

    EQUAL = 0
    NOT_EQUAL = 1
    LESS = 2
    GREATER = 3


class Compare(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """One comparison of a transaction. ``operand`` is a revision, or text or bytes. Values are compared as bytes."""

    key: str
    target: CompareTarget
    relation: Relation
    operand: Any


class Transaction(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """Comparisons and two branches. If ``otherwise`` is None, a failed comparison fails the transaction."""

    compares: list[Compare]
    then: list[Command]
    otherwise: list[Command] | None = None
