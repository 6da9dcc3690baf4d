"""The log entries of two-phase commit and of slot moves (*steps*), and the state that a group keeps for them.

``dkv.sharding`` proposes the steps, and ``state`` applies them. A step is the value of one command (``Op.SHARD``). A
*slot* is a hash class of keys, and the unit that moves between Raft groups. Every step is safe to repeat and to apply
late, so any node can finish what a dead node began.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

import msgspec

from dkv.kv.commands import SYSTEM_PREFIX, UNREADABLE, BadBatch, Command, Id, MarkedId, Op, Result, Row, text_of
from dkv.kv.properties import GROWING
from dkv.kv.sharded.key_sets import NO_DELETION, KeySet, key_set_of
from dkv.kv.structs import Answer, Run
from dkv.kv.transactions import Compare
from dkv.slots import SLOTS


class _Stored(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    pass


class Begin(_Stored, frozen=True, tag=1):
    """The step that begins sharding. The home group (group 1), the only one so far, then owns all slots."""


# Transactions over several groups

Placed = list[tuple[int, Result]]
"""Results, each with its command's position in the whole request."""


class TxnId(_Stored, frozen=True):
    """Identifies a transaction over several groups.

    ``node`` is the coordinator, and ``number`` grows with each of its transactions. ``life`` is a random number that
    changes when the node restarts.
    """

    node: str
    number: int
    life: int


class Anchor(_Stored, frozen=True):
    """The idempotency id and fingerprint of a whole transaction. Only one of the transaction's groups, the one whose
    ``Part`` has the anchor, stores them with the answer.
    """

    id: Id | MarkedId
    fingerprint: bytes


class Part(_Stored, frozen=True):
    """One group's share of a request. Each comparison and command comes with its position in the whole request.

    A part with ``held_keys`` or ``held_prefix`` is a read lock, which only keeps those keys from changing.
    """

    compares: list[tuple[int, Compare]] = []
    then: list[tuple[int, Command]] = []
    otherwise: list[tuple[int, Command]] | None = None
    anchor: Anchor | None = None
    held_keys: list[str] = []
    held_prefix: str | None = None

    def commands(self) -> list[Command]:
        return [command for _, command in (*self.then, *(self.otherwise or ()))]

    @property
    def is_hold(self) -> bool:
        return bool(self.held_keys) or self.held_prefix is not None

    def key_set(self) -> KeySet:
        if self.is_hold:
            return KeySet(frozenset(self.held_keys), prefix=self.held_prefix)
        compares = [compare for _, compare in self.compares]
        return key_set_of(self.commands(), compares, text_of(self.anchor.id) if self.anchor else "")


class VoteKind(IntEnum):
    """How a group voted on a transaction. A vote never changes, but is forgotten once all groups have finished."""

    READY = 0
    BLOCKED = 1
    """Another transaction holds the keys, or this transaction was aborted before its ``Prepare`` arrived."""
    ELSEWHERE = 2
    """A slot of the transaction has moved, or is moving."""
    FORGOTTEN = 3
    """The transaction is so old that the group may have forgotten voting on it (see ``dkv.kv.sharded.prepared``)."""


class Vote(_Stored, frozen=True):
    """A group's vote on a transaction, with all that the verdict depends on.

    - ``failure``: the result for the first comparison that fails in this group.
    - ``is_final``: the transaction has no else branch, so a failure is its answer.
    - ``is_anchor``: this group remembers the transaction's idempotency id.
    - ``earlier``: the stored answer, if the transaction has run before under that id. It is the result ``MARK_EXPIRED``
      if the request is so old that the group may have forgotten its id, or the id of one of its commands.
    - ``slots``: for the deletion of a prefix, how many slots this group owns.
    - ``floor``: with ``FORGOTTEN``, the highest ``TxnId.number`` of this coordinator that the group refuses.
    """

    kind: VoteKind
    failure: Result | None = None
    is_final: bool = False
    is_anchor: bool = False
    earlier: Result | None = None
    slots: int | None = None
    floor: int = 0
    cleared: int = 0
    """Deletions of prefixes have serial numbers. This is that of the last one in which this group took part."""


class Branch(IntEnum):
    """Which of a transaction's commands run. ``NONE`` aborts the transaction."""

    NONE = 0
    THEN = 1
    OTHERWISE = 2


class Verdict(_Stored, frozen=True):
    """The outcome of a transaction. ``answer`` is the client's result, if that does not come from the commands."""

    branch: Branch
    answer: Result | None = None
    cleared: int = 0
    """The serial number of a prefix's deletion. By it a watch recognises the deletion in each group's history."""


class Prepare(_Stored, frozen=True, tag=2):
    """Phase one: lock the part's keys and vote.

    If the keys are locked and ``is_patient`` is set, the group does not vote, and the coordinator asks again.
    ``forget`` does the work of a ``Forget`` for earlier transactions, which saves an entry.
    """

    txn: TxnId
    groups: list[int]
    part: Part
    is_patient: bool = False
    forget: list[TxnId] = []


class Resolve(_Stored, frozen=True, tag=3):
    """Ask for the group's vote, in order to finish a transaction whose outcome is in doubt. A group that has not voted
    yet votes against.
    """

    txn: TxnId
    groups: list[int]


class Finish(_Stored, frozen=True, tag=4):
    """Phase two: run the verdict's branch and unlock.

    The group with the anchor finishes last, and gets the other groups' results in ``others``.
    """

    txn: TxnId
    verdict: Verdict
    others: Placed = []


class Forget(_Stored, frozen=True, tag=5):
    """Forget these transactions, which all of their groups have finished."""

    txns: list[TxnId]


class Record(_Stored, frozen=True):
    """What a group remembers of one transaction.

    ``part`` is set while the group holds keys for the transaction. During that time ``results`` matters only for a
    retried request: it has the stored answers of the commands (those with a ``MarkedId``) that an earlier attempt has
    run. After the finish ``results`` has the part's results.
    """

    txn: TxnId
    groups: list[int]
    vote: Vote
    part: Part | None = None
    results: Placed = []
    verdict: Verdict | None = None
    """Set once the transaction has finished here. ``dkv recover`` needs it when the votes of other groups are lost."""


# Moves of slots. Moves are numbered by their epoch, and a cluster makes one at a time.


class CopyProgress(_Stored, frozen=True):
    """How much of a move the target has received.

    The target has the rows up to the key ``after`` (None: all rows), the idempotency ids up to the entry ``ids_index``,
    and the keys that changed during the move up to the change numbered ``change``. ``revision`` is the source's
    revision when it made the last copy.
    """

    after: str | None = ""
    ids_index: int = 0
    change: int = 0
    revision: int = 0


class Leave(_Stored, frozen=True, tag=6):
    """Begin a move at the source, which from now on notes which keys of these slots change."""

    epoch: int
    slots: list[int]
    target: int


class Arrive(_Stored, frozen=True, tag=7):
    """Begin a move at the target, which accepts copies from now on.

    The answer is the target's ``CopyProgress``, or None once it owns the slots.
    """

    epoch: int
    slots: list[int]
    source: int


class Copy(_Stored, frozen=True, tag=8):
    """Rows and idempotency ids for the target of a move. The answer is the same as for ``Arrive``.

    The copy applies only if the target's progress is ``since``, and advances it to ``until``. A row's ``expires_ms`` is
    the time that it has left, and a row of None means that the key was removed. With the last copy the target owns the
    slots.
    """

    epoch: int
    since: CopyProgress
    until: CopyProgress
    rows: list[tuple[str, Row | None]]
    answers: list[Answer]
    is_last: bool


class MarkedCopy(Copy, frozen=True, tag=11):
    """A ``Copy`` with more of the source's idempotency table, which the target needs to recognise retries.

    ``runs`` has the packed answers of batches. A *mark* is a timestamp that dates a client's call: ``floor`` is the
    greatest mark that the source has forgotten, and ``newest_mark`` the greatest that it has held. ``reach_ms`` says
    for how long back it has forgotten no id.
    """

    runs: list[Run]
    floor: int
    newest_mark: int
    reach_ms: int


class TransientCopy(MarkedCopy, frozen=True, tag=12):
    """A ``MarkedCopy`` from a source that has forgotten ids which nodes made, up to the mark ``transient_floor``."""

    transient_floor: int


class Freeze(_Stored, frozen=True, tag=9):
    """The source gives up the slots. From here on the move cannot be undone."""

    epoch: int
    slots: list[int]


class Drop(_Stored, frozen=True, tag=10):
    """The source removes its own copies of rows that the target has received."""

    epoch: int
    keys: list[str]
    is_last: bool


class Phase(IntEnum):
    """The phase of the last move that a group took part in."""

    DONE = 0
    LEAVING = 1
    FROZEN = 2
    ARRIVING = 3


class Ownership(_Stored, frozen=True):
    """Which slots a group owns, and the state of its last move.

    ``owned`` has a byte for each slot. A revision is an entry's index plus ``revision_offset``. The fields from
    ``epoch`` to ``is_dropping`` describe the last move, in which the other group was ``partner``.
    """

    owned: bytes = bytes(SLOTS)
    revision_offset: int = 0
    epoch: int = 0
    phase: Phase = Phase.DONE
    slots: list[int] = []
    partner: int = 0
    cursor: CopyProgress = CopyProgress()
    is_dropping: bool = False
    """Whether the source has begun to drop rows. Until then a frozen source still has all rows of the slots."""
    cleared: int = 0
    """The serial number of the last deletion of a prefix that the group took part in."""


class ShardBlock(msgspec.Struct, frozen=True, array_like=True, tag=8, forbid_unknown_fields=True):
    """A checkpoint block with a part of a group's ``state.Shard``. The first such block has ``ownership``."""

    ownership: Ownership | None = None
    floors: dict[str, int] = {}
    records: list[Record] = []
    journal: list[tuple[str, int]] = []


TxnStep = Prepare | Resolve | Finish | Forget
MoveStep = Leave | Arrive | Copy | MarkedCopy | TransientCopy | Freeze | Drop
Step = Begin | TxnStep | MoveStep

_encode: Final = msgspec.msgpack.Encoder().encode
_decoder: Final[msgspec.msgpack.Decoder[Step]] = msgspec.msgpack.Decoder(Step)


def command_of(step: Step) -> Command:
    """Wrap a step in a command.

    When memory or disk is short, a ``Prepare`` may be refused if its commands add data. No other step may be, so the
    others get a system key, which exempts a command from those checks.
    """
    grows = isinstance(step, Prepare) and any(command.op in GROWING for command in step.part.commands())
    return Command(Op.SHARD, "" if grows else SYSTEM_PREFIX, _encode(step))


def step_of(command: Command) -> Step:
    """Decode the step in a ``SHARD`` command. Raises ``BadBatch``."""
    if not isinstance(command.value, bytes):
        raise BadBatch("the value of a SHARD command is text, not bytes")
    try:
        return _decoder.decode(command.value)
    except UNREADABLE as error:
        raise BadBatch(f"the SHARD command cannot be decoded: {error}") from None


def needs(step: Step) -> KeySet | None:
    """Return the keys or slots that no prepared transaction may hold when the step is applied, or None if there are
    none.
    """
    if isinstance(step, Prepare):
        return step.part.key_set()
    if isinstance(step, Freeze):
        return KeySet(slots=frozenset(step.slots))
    return NO_DELETION if isinstance(step, Leave | Arrive) else None
