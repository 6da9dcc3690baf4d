"""The steps of two-phase commit and of migrations, as the groups of a sharded cluster write them into their logs, and
what a group remembers of them. ``dkv.sharding`` proposes the steps, and ``state`` applies them.

A step travels as the value of one command (``Op.SHARD``). Each may be repeated and may come late, so anybody can finish
what a node that died had begun.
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
    """Home, the only group so far, owns all slots."""


# Transactions over several groups

Placed = list[tuple[int, Result]]
"""Results, each with the place that its command has in the whole request."""


class TxnId(_Stored, frozen=True):
    """``number`` grows with each transaction of the ``node``. ``life`` tells its processes apart."""

    node: str
    number: int
    life: int


class Anchor(_Stored, frozen=True):
    """The idempotency id of a whole transaction, which one of its groups remembers."""

    id: Id | MarkedId
    fingerprint: bytes


class Part(_Stored, frozen=True):
    """One group's share of a request, by places in the whole. What is ``held`` is only kept from changing."""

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
    """A group's word on a transaction. It never changes, except that it is forgotten once all groups have finished."""

    READY = 0
    BLOCKED = 1
    """Its keys are taken, or it was given up before it came here."""
    ELSEWHERE = 2
    """A slot of it has moved, or is moving."""
    FORGOTTEN = 3


class Vote(_Stored, frozen=True):
    """``failure``: of the first comparison that does not hold here, which ``is_final`` without an else. ``earlier``:
    what its id was answered before, or that the mark of one of its ids has expired. ``slots``: how many a deletion
    covers here. ``floor``: see ``Prepared``."""

    kind: VoteKind
    failure: Result | None = None
    is_final: bool = False
    is_anchor: bool = False
    earlier: Result | None = None
    slots: int | None = None
    floor: int = 0
    cleared: int = 0
    """For a deletion: the number of the group's last one."""


class Branch(IntEnum):
    """Which commands run. With ``NONE`` the transaction never happened."""

    NONE = 0
    THEN = 1
    OTHERWISE = 2


class Verdict(_Stored, frozen=True):
    """``answer``: what the client is told, where that does not come from the commands."""

    branch: Branch
    answer: Result | None = None
    cleared: int = 0
    """The number of a deletion, by which a watch finds its parts in the groups' histories."""


class Prepare(_Stored, frozen=True, tag=2):
    """Lock the part's keys and vote. Who ``is_patient`` gets no vote while they are taken, and asks again.
    ``forget`` saves earlier transactions an entry of their own."""

    txn: TxnId
    groups: list[int]
    part: Part
    is_patient: bool = False
    forget: list[TxnId] = []


class Resolve(_Stored, frozen=True, tag=3):
    """Tell the vote. A group that has not voted yet votes against."""

    txn: TxnId
    groups: list[int]


class Finish(_Stored, frozen=True, tag=4):
    """Run the branch and unlock. The anchor's group comes last, and is told the results of the ``others``."""

    txn: TxnId
    verdict: Verdict
    others: Placed = []


class Forget(_Stored, frozen=True, tag=5):
    """All groups have finished these."""

    txns: list[TxnId]


class Record(_Stored, frozen=True):
    """What a group knows of one transaction. It has its ``part`` as long as it holds keys for it. Until
    then ``results`` are those of the marked commands that had been answered before the vote."""

    txn: TxnId
    groups: list[int]
    vote: Vote
    part: Part | None = None
    results: Placed = []
    verdict: Verdict | None = None
    """Once it has finished here. A recovery needs it when the votes of other groups are lost."""


# Slots that move. Moves are numbered by their epoch, and a cluster makes one at a time.


class CopyProgress(_Stored, frozen=True):
    """How far the target has come: behind which key (None: all), which entry's ids and which change of the journal.
    ``revision`` is that of the source's state which the last copy was made from."""

    after: str | None = ""
    ids_index: int = 0
    change: int = 0
    revision: int = 0


class Leave(_Stored, frozen=True, tag=6):
    """The source notes from now on which keys of these slots change."""

    epoch: int
    slots: list[int]
    target: int


class Arrive(_Stored, frozen=True, tag=7):
    """The target takes copies from now on. It answers with its cursor, or with None once it owns the slots."""

    epoch: int
    slots: list[int]
    source: int


class Copy(_Stored, frozen=True, tag=8):
    """Rows and ids for a target that stands at ``since``; answered like ``Arrive``. A row's ``expires_ms`` is the time
    that it has left, and None is a key that has gone. With the last copy the target owns the slots."""

    epoch: int
    since: CopyProgress
    until: CopyProgress
    rows: list[tuple[str, Row | None]]
    answers: list[Answer]
    is_last: bool


class MarkedCopy(Copy, frozen=True, tag=11):
    """A ``Copy`` from a source whose table of ids has marks or runs. The further fields are that table's, as of the
    copy (``IdempotencyTable.inherit``)."""

    runs: list[Run]
    floor: int
    newest_mark: int
    reach_ms: int


class Freeze(_Stored, frozen=True, tag=9):
    """The source owns the slots no more. From here on the move can only go forward."""

    epoch: int
    slots: list[int]


class Drop(_Stored, frozen=True, tag=10):
    """The source removes rows that the target has."""

    epoch: int
    keys: list[str]
    is_last: bool


class Phase(IntEnum):
    """Of a group's last move."""

    DONE = 0
    LEAVING = 1
    FROZEN = 2
    ARRIVING = 3


class Ownership(_Stored, frozen=True):
    """``owned`` has a byte for each slot. A revision is an entry's index plus ``revision_offset``. The rest is about
    the last move that the group took part in, together with the group ``partner``."""

    owned: bytes = bytes(SLOTS)
    revision_offset: int = 0
    epoch: int = 0
    phase: Phase = Phase.DONE
    slots: list[int] = []
    partner: int = 0
    cursor: CopyProgress = CopyProgress()
    is_dropping: bool = False
    """A frozen source has all rows of the slots until then."""
    cleared: int = 0
    """The number of the last deletion of a prefix that the group took part in."""


class ShardBlock(msgspec.Struct, frozen=True, array_like=True, tag=8, forbid_unknown_fields=True):
    """A block of a checkpoint, with a part of a group's ``state.Shard``. The first one has ``ownership``."""

    ownership: Ownership | None = None
    floors: dict[str, int] = {}
    records: list[Record] = []
    journal: list[tuple[str, int]] = []


TxnStep = Prepare | Resolve | Finish | Forget
MoveStep = Leave | Arrive | Copy | MarkedCopy | Freeze | Drop
Step = Begin | TxnStep | MoveStep

_encode: Final = msgspec.msgpack.Encoder().encode
_decoder: Final[msgspec.msgpack.Decoder[Step]] = msgspec.msgpack.Decoder(Step)


def command_of(step: Step) -> Command:
    """Only a step that prepares sets is refused by a full store. The others pass, as dkv's own keys do."""
    grows = isinstance(step, Prepare) and any(command.op in GROWING for command in step.part.commands())
    return Command(Op.SHARD, "" if grows else SYSTEM_PREFIX, _encode(step))


def step_of(command: Command) -> Step:
    """Raises ``BadBatch``."""
    if not isinstance(command.value, bytes):
        raise BadBatch("a step between groups that is text")
    try:
        return _decoder.decode(command.value)
    except UNREADABLE as error:
        raise BadBatch(f"a step between groups that cannot be read: {error}") from None


def needs(step: Step) -> KeySet | None:
    """What no prepared transaction may hold when the step is applied."""
    if isinstance(step, Prepare):
        return step.part.key_set()
    if isinstance(step, Freeze):
        return KeySet(slots=frozenset(step.slots))
    return NO_DELETION if isinstance(step, Leave | Arrive) else None
