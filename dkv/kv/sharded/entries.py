"""The log entries of two-phase commit and of slot moves (*steps*), and the state that a group keeps for them.

``dkv.sharding`` proposes the steps, and the module ``state`` applies them. A step is the value of one command
(``Op.SHARD``). A *slot* is a hash class of keys, and the unit that moves between Raft groups. Every step is safe to
repeat and to apply late, so any node can finish a transaction or a move that a dead node started.
"""

from enum import IntEnum
from typing import Final

import msgspec

from dkv.kv.commands import SYSTEM_PREFIX, UNREADABLE, BadBatch, Command, Id, MarkedId, Op, Result, Row, text_of
from dkv.kv.properties import GROWING
from dkv.kv.sharded.key_sets import NO_DELETION, KeySet, key_set_of
from dkv.kv.structs import Answer, Compare, Run
from dkv.slots import SLOTS


class _Stored(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    pass


class Begin(_Stored, frozen=True, tag=1):
    """The log command that turns sharding on.

    At this point the cluster has only one Raft group, group 1 (the *home* group). It becomes the owner of all slots
    (hash classes of keys).
    """


# Transactions over several groups

Placed = list[tuple[int, Result]]
"""Results, each with its command's position in the whole request."""


class TxnId(_Stored, frozen=True):
    """Identifies a transaction that spans several Raft groups.

    ``node`` is the node that coordinates the transaction, and ``number`` increases with each transaction of that node.
    ``life`` is a random number that the node chooses anew at each restart.
    """

    node: str
    number: int
    life: int


class Anchor(_Stored, frozen=True):
    """The idempotency id of a transaction that spans several Raft groups, with the hash of the transaction's command.

    Only one of those groups stores the id and the transaction's result. The coordinator chooses that group by putting
    this object into the group's ``Part`` of the transaction.
    """

    id: Id | MarkedId
    fingerprint: bytes


class Part(_Stored, frozen=True):
    """One Raft group's share of a request that spans several groups: the comparisons and commands on its keys.

    Each comparison and command is paired with its position in the whole request. If ``held_keys`` or ``held_prefix`` is
    set, the part acts as a read lock, and only prevents those keys from changing.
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
    """How a Raft group voted in a two-phase commit.

    A vote never changes. It is forgotten once all groups have finished the transaction.
    """

    READY = 0
    BLOCKED = 1
    """The group votes to abort, because another transaction has locked the keys.

    This is also the vote if the transaction was aborted before its ``Prepare`` reached the group.
    """
    ELSEWHERE = 2
    """A key of the transaction is in a slot that has moved, or is moving, to another Raft group."""
    FORGOTTEN = 3
    """The transaction is so old that the group may have forgotten voting on it (see ``dkv.kv.sharded.prepared``)."""


class Vote(_Stored, frozen=True):
    """A Raft group's vote in a two-phase commit, with all the data needed to decide the transaction's outcome.

    - ``failure``: the result for the first comparison that fails in this group.
    - ``is_final``: true if the transaction has no else branch, so that ``failure`` becomes its result.
    - ``is_anchor``: true if this group stores the transaction's idempotency id.
    - ``earlier``: the stored result, if the transaction has already run with that id. If the request is so old that the
      group may have forgotten its idempotency ids, this is a ``MARK_EXPIRED`` result. For a prefix deletion that is too
      large to record, it is a ``TOO_LARGE`` result.
    - ``slots``: for a prefix deletion, the number of slots that this group owns.
    - ``floor``: set if the vote is ``FORGOTTEN``. The group refuses all of this coordinator's transactions with a
      ``TxnId.number`` up to this value.
    """

    kind: VoteKind
    failure: Result | None = None
    is_final: bool = False
    is_anchor: bool = False
    earlier: Result | None = None
    slots: int | None = None
    floor: int = 0
    cleared: int = 0
    """The serial number of the last prefix deletion in which this Raft group took part."""


class Branch(IntEnum):
    """Which of a transaction's commands run. ``NONE`` aborts the transaction."""

    NONE = 0
    THEN = 1
    OTHERWISE = 2


class Verdict(_Stored, frozen=True):
    """The outcome of a transaction over several Raft groups.

    Normally the client's result is built from the results of the commands that run. If ``answer`` is set, it is
    returned to the client instead.
    """

    branch: Branch
    answer: Result | None = None
    cleared: int = 0
    """The serial number of a prefix deletion. A watch uses it to identify the same deletion in each group's history."""


class Prepare(_Stored, frozen=True, tag=2):
    """Phase one of two-phase commit: the Raft group locks the keys of its part of the transaction, and votes.

    ``is_patient`` matters if another transaction has already locked those keys. If it is set, the group does not vote
    yet, and the coordinator retries.

    ``forget`` lists earlier, finished transactions whose records the group may drop. Sending them here saves a separate
    ``Forget`` log entry.
    """

    txn: TxnId
    groups: list[int]
    part: Part
    is_patient: bool = False
    forget: list[TxnId] = []


class Resolve(_Stored, frozen=True, tag=3):
    """Asks a Raft group for its vote, in order to finish a two-phase commit whose outcome is unknown.

    A group that has not voted yet now votes to abort.
    """

    txn: TxnId
    groups: list[int]


class Finish(_Stored, frozen=True, tag=4):
    """Phase two of two-phase commit: the Raft group runs the branch that the verdict selects, and unlocks the keys.

    One of the groups stores the whole result under the transaction's idempotency id. That group receives its ``Finish``
    last, with the other groups' results in ``others``.
    """

    txn: TxnId
    verdict: Verdict
    others: Placed = []


class Forget(_Stored, frozen=True, tag=5):
    """Tells a Raft group to drop its records of these transactions, because all their groups have finished them."""

    txns: list[TxnId]


class Record(_Stored, frozen=True):
    """The state that a Raft group keeps for one two-phase commit.

    ``part`` is set while the group holds locks on the transaction's keys. After the transaction has finished,
    ``results`` holds the results of this group's commands.

    Before that, ``results`` is used only if the request is a retry. It then holds the stored results of the commands
    that an earlier attempt has already run. Only commands with a ``MarkedId`` are looked up for this.
    """

    txn: TxnId
    groups: list[int]
    vote: Vote
    part: Part | None = None
    results: Placed = []
    verdict: Verdict | None = None
    """The transaction's outcome, set once it has finished in this group.

    ``dkv recover`` needs it when the votes of the other groups are lost.
    """


# Moves of slots. Moves are numbered by their epoch, and a cluster makes one at a time.


class CopyProgress(_Stored, frozen=True):
    """How much data the target group of a slot move has received from the source group.

    - ``after``: the last key that was copied, or None once all rows have been copied.
    - ``ids_index``: the source's log index up to which idempotency ids were copied.
    - ``change``: the sequence number of the last copied change. The source numbers the writes that occur during the
      move.
    - ``revision``: the source's revision when it built the most recent ``Copy``.
    """

    after: str | None = ""
    ids_index: int = 0
    change: int = 0
    revision: int = 0


class Leave(_Stored, frozen=True, tag=6):
    """The log command that starts moving slots (hash classes of keys) out of this Raft group.

    From then on, the group records which keys in those slots change, so that they can be copied again.
    """

    epoch: int
    slots: list[int]
    target: int


class Arrive(_Stored, frozen=True, tag=7):
    """The log command that starts moving slots (hash classes of keys) into this Raft group.

    From then on, the group accepts ``Copy`` commands with the slots' data. The result is the group's ``CopyProgress``,
    or None if it already owns the slots.
    """

    epoch: int
    slots: list[int]
    source: int


class Copy(_Stored, frozen=True, tag=8):
    """The log command that delivers a batch of rows and idempotency ids to the target Raft group of a slot move.

    The target applies it only if its ``CopyProgress`` equals ``since``, and then sets its progress to ``until``. After
    the last copy, the target owns the slots. The result is the target's progress, or None once it owns the slots.

    In ``rows``, the field ``expires_ms`` holds the remaining time to live instead of a point in time. A row of None
    means that the key was removed.
    """

    epoch: int
    since: CopyProgress
    until: CopyProgress
    rows: list[tuple[str, Row | None]]
    answers: list[Answer]
    is_last: bool


class MarkedCopy(Copy, frozen=True, tag=11):
    """A ``Copy`` with extra data from the source group's idempotency table, so that the target can recognize retries.

    ``runs`` holds idempotency ids that are stored in packed form. An id may have a *mark*, the time at which the
    client's call began. ``floor`` is the greatest mark of any id that the source has forgotten, and ``newest_mark`` is
    the greatest mark that it has stored. The source still has all ids that are younger than ``reach_ms``.
    """

    runs: list[Run]
    floor: int
    newest_mark: int
    reach_ms: int


class TransientCopy(MarkedCopy, frozen=True, tag=12):
    """A ``MarkedCopy`` that also says how far the source group has forgotten its *transient* idempotency ids.

    A transient id is one that a node generates when it forwards a write. ``transient_floor`` is the greatest call
    timestamp (*mark*) of any transient id that the source has forgotten.
    """

    transient_floor: int


class Freeze(_Stored, frozen=True, tag=9):
    """The step of a slot move at which the source group stops serving the slots. After it, the move cannot be
    undone.
    """

    epoch: int
    slots: list[int]


class Drop(_Stored, frozen=True, tag=10):
    """The step of a slot move in which the source group deletes rows that the target group has received."""

    epoch: int
    keys: list[str]
    is_last: bool


class Phase(IntEnum):
    """The phase of the most recent slot move that a Raft group took part in."""

    DONE = 0
    LEAVING = 1
    FROZEN = 2
    ARRIVING = 3


class Ownership(_Stored, frozen=True):
    """Which slots (hash classes of keys) a Raft group owns, and the state of its most recent slot move.

    ``owned`` has one byte per slot, which is 1 if the group owns that slot. ``revision_offset`` is added to a write's
    log index to give its revision. The fields from ``epoch`` to ``is_dropping`` describe the most recent move. Among
    them, ``partner`` is the group that the slots move to or from.
    """

    owned: bytes = bytes(SLOTS)
    revision_offset: int = 0
    epoch: int = 0
    phase: Phase = Phase.DONE
    slots: list[int] = []
    partner: int = 0
    cursor: CopyProgress = CopyProgress()
    is_dropping: bool = False
    """Whether the source group of a slot move has begun to delete the moved rows.

    Until then the source still has all rows of the slots, even after it has stopped serving them.
    """
    cleared: int = 0
    """The serial number of the last deletion of a prefix that the group took part in."""


class ShardBlock(msgspec.Struct, frozen=True, array_like=True, tag=8, forbid_unknown_fields=True):
    """A checkpoint block with a part of a Raft group's sharding state (``state.Shard``).

    That state may take several blocks. ``ownership`` is set only in the first one.
    """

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
    """Encode a step of a two-phase commit or a slot move as an ``Op.SHARD`` command.

    The command's key only controls whether a node that is low on memory or disk space may refuse the command. A
    ``Prepare`` that adds data may be refused, and gets an empty key. All other steps must always be accepted, so they
    get a system key, which exempts them from those checks.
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


def prepared_by(command: Command) -> list[Command]:
    """Return the commands that a ``SHARD`` command prepares. Only a ``Prepare`` has any."""
    step = step_of(command)
    return step.part.commands() if isinstance(step, Prepare) else []


def needs(step: Step) -> KeySet | None:
    """Return the keys or slots that must be free of transaction locks before this step can be applied, or None."""
    if isinstance(step, Prepare):
        return step.part.key_set()
    if isinstance(step, Freeze):
        return KeySet(slots=frozenset(step.slots))
    return NO_DELETION if isinstance(step, Leave | Arrive) else None
