"""The commands of the state machine and their results, with encoding and validation.

A *batch* is the payload of one Raft entry: a list of commands, and a timestamp from the leader (see ``log_clock``). Key
expiry depends only on these timestamps, never on a node's own clock. So a key expires at the same entry on every node,
and also when the log is replayed.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec

from dkv.errors import BadRequest, TooLarge

KEY_BYTES_MAX: Final = 4 * 1024
VALUE_BYTES_MAX: Final = 1024 * 1024
"""The default size limit of a value, in bytes of UTF-8. A cluster setting can change it (see ``settings``).

``KEY_BYTES_MAX`` above is the size limit of a key, also in bytes of UTF-8.
"""
VALUE_BYTES_MOST = 2 * 1024 * 1024 - 8 * 1024
"""The upper bound for the cluster setting that limits the size of values.

It is the capacity of one Raft entry (``batches.BATCH_BYTES_MAX``), minus space for a key and an idempotency id.
"""

ID_LENGTH_MAX: Final = 128
"""The maximum length of an idempotency id, in characters. A UUID has 36.

The length is limited because every node keeps the ids of the last few minutes in memory.
"""

TTL_MS_MAX = 100 * 365 * 86_400_000
"""The maximum time to live: 100 years.

That is enough for any use, and an expiry time (clock + ttl) still fits easily into MessagePack's 64-bit integers.
"""

TIME_MS_MAX = REVISION_MAX = 2**53
"""The maximum timestamp of a log entry, and the maximum log index. Both are well within 64 bits."""

FINGERPRINT_BYTES = 8
ANY_REVISION: Final = -1
"""The value of ``Command.cas`` that means "no condition". 0 means "only if absent"."""

SYSTEM_PREFIX: Final = "\x00"
"""The prefix of dkv's own keys, such as the directory of members. Users cannot name such keys."""

VERSION_PREFIX: Final = "\x00~"
FIRST_USER_KEY: Final = "\x01"
"""The bounds of the names of the hidden rows that hold the history of kept keys (``versions``).

System rows sort before ``VERSION_PREFIX``, and users' keys from ``FIRST_USER_KEY`` on.
"""


if TYPE_CHECKING:
    Value = str | bytes
else:  # msgspec decodes no union of str and bytes. Values from outside are checked by ``validate``.
    Value = Any
"""Text or bytes. MessagePack has a type for each, so a stored value keeps its type."""


Id = str | tuple[str, str]
"""An idempotency id, which is the text that the client chose.

From feature level 5 on, it may instead be the pair (name of the client's access token, text).
"""


NO_MARK: Final = -1


class Note(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """Tells the state machine to record a command's changes (``versions``). It exists from feature level 8 on.

    ``time_us`` is the wall time of the node that received the write. ``kept`` maps prefixes to their retentions in ms.
    """

    author: str
    time_us: int
    kept: dict[str, int]


class SparseNote(Note, frozen=True):
    """A note by which a set that changes neither the value nor whether the key expires records nothing.

    It exists from feature level 9 on. The command must say this, because only the home group knows the level.
    """


class MarkedId(
    msgspec.Struct,
    frozen=True,
    gc=False,
    forbid_unknown_fields=True,
    omit_defaults=True,
    rename={"id": "i", "mark": "m", "note": "n", "sparse_note": "s"},
):
    """An idempotency id with a *mark*, which is the time at which the client's call began (see ``idempotency``).

    This type is used from feature level 6 on. It has a second purpose: a Raft group may not know the cluster's feature
    level, and receiving a ``MarkedId`` tells the group that it may store ids in packed form (``id_runs``). For that
    reason, the ids of a client's batch use this type even if the client sent no mark. Their mark is then ``NO_MARK``.

    It also carries a command's ``note``, which differs between attempts, and so must stay out of the command's
    fingerprint. If such a command has no idempotency id, ``id`` is "". A ``SparseNote`` has a field of its own, so that
    all other commands are encoded as at level 8.
    """

    id: Id
    mark: int
    note: Note | None = None
    sparse_note: SparseNote | None = None


def unmarked(id: Id | MarkedId) -> Id:
    """Return an idempotency id without its timestamp (*mark*). The command's result is stored under this plain id."""
    return id.id if isinstance(id, MarkedId) else id


def text_of(id: Id | MarkedId) -> str:
    """Return the text of an idempotency id as the client sent it, without timestamp or access token name."""
    id = unmarked(id)
    return id if isinstance(id, str) else id[1]


class Op(IntEnum):
    """The kind of a command.

    - ``GET`` is a read through the log (``level=strong``).
    - ``CLOCK`` only advances the state's clock, so that keys expire.
    - ``TXN`` has an encoded transaction as its value (``transactions``).
    - ``DELETE_PREFIX`` has the prefix as its key, and gets an entry of its own (``deletions``).
    - ``RENEW`` gives a key a new time to live, and changes nothing else.
    - ``INCR`` adds to a number, and has the amount and the bounds as its value (``counters``).
    - ``SET_KEEPING_TTL`` is a set that leaves the key's time to live as it is.
    - ``LOCK``, ``RENEW_LOCK``, ``UNLOCK`` and ``REVOKE_LOCK`` have a lock's name as their key (``locks``). Names of
      locks are separate from keys.
    - ``SHARD`` has a step of a two-phase commit or of a move of slots between groups as its value
      (``sharded.entries``).

    The numbers are written into the log and have no other meaning. Each op has a row in ``properties``.
    """

    SET = 0
    DELETE = 1
    GET = 2
    CLOCK = 3
    TXN = 4
    DELETE_PREFIX = 5
    RENEW = 6
    LOCK = 7
    RENEW_LOCK = 8
    UNLOCK = 9
    SHARD = 10
    REVOKE_LOCK = 11
    INCR = 12
    SET_KEEPING_TTL = 13


class Command(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """One operation on the state, as it is written into the log.

    ``id`` is the idempotency id, or "" for none. A ``ttl_ms`` of 0 means that the key never expires. An unknown field
    is a decoding error, because a node that ignored the field would end up in a different state than the other nodes.
    """

    op: Op
    key: str = ""
    value: Value = ""
    cas: Annotated[int, msgspec.Meta(ge=ANY_REVISION, le=REVISION_MAX)] = ANY_REVISION
    ttl_ms: Annotated[int, msgspec.Meta(ge=0, le=TTL_MS_MAX)] = 0
    id: Id | MarkedId = ""


def note_of(command: Command) -> Note | None:
    id = command.id
    return (id.note or id.sparse_note) if isinstance(id, MarkedId) else None


def with_note(command: Command, note: Note | None) -> Command:
    """Return the command with this note, or without its note if ``note`` is None."""
    op, key, value, cas, ttl_ms, id = msgspec.structs.astuple(command)
    plain, mark = (id.id, id.mark) if isinstance(id, MarkedId) else (id, NO_MARK)
    marked = MarkedId(plain, mark, None, note) if isinstance(note, SparseNote) else MarkedId(plain, mark, note)
    return Command(op, key, value, cas, ttl_ms, marked if marked.id or note is not None else "")


class Batch(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The payload of one Raft entry: a timestamp and a list of commands.

    ``time_ms`` comes from the proposing node's ``LogClock``. dkv versions up to 0.1 wrote their wall clock time
    instead.

    An entry can combine several client requests. ``lengths`` holds the number of commands in each of them. It is set
    only in a sharded cluster, where a Raft group may have to refuse a request as a whole.
    """

    time_ms: Annotated[int, msgspec.Meta(ge=0, le=TIME_MS_MAX)]
    commands: list[Command]
    lengths: list[int] | None = None


class Code(IntEnum):
    """How one command ended."""

    OK = 0
    NOT_FOUND = 1
    CAS_MISMATCH = 2
    ID_REUSED = 3
    TXN_FAILED = 4
    BUSY = 5
    """The command was refused because a limit on locks, lock waiters or pending prefix deletions was reached.

    The client should try again, so this result is not stored in the idempotency table.
    """
    LOCKED = 6
    LOCK_LOST = 7
    ELSEWHERE = 8
    """A key of the request belongs to another Raft group, or is locked by a transaction that spans several groups."""
    MARK_EXPIRED = 9
    """The command was refused because its call is too old to tell whether the command has already run.

    The call's start time (its *mark*) shows that the idempotency table may have forgotten the command's id. This
    attempt was not executed, but an earlier attempt may have been. This result is not stored in the idempotency table.
    """
    NOT_AN_INTEGER = 10
    OUT_OF_RANGE = 11
    TOO_LARGE = 12
    """A prefix deletion was refused, because it covers more kept keys than one log entry can record (``versions``).

    This result is not stored in the idempotency table.
    """


class Result(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The result of one command.

    For a command on one key:

    - ``revision`` is the key's revision after the command, or 0 if the key has no value. For a DELETE that found the
      key it is the entry's index, which a client can use to read its own writes.
    - ``found`` says whether the key had a value before a SET or DELETE, or has one for a GET.
    - ``value`` is what a GET read, and otherwise "".

    Other commands use the fields as follows:

                             revision                   found                   value
        DELETE_PREFIX        the entry's index, or 0    a key was deleted       the number of deleted keys
        INCR                 as for a SET               as for a SET            the sum
        OUT_OF_RANGE         the key's, or 0            the key has a value     the number that the key keeps
        TXN, a branch ran    the entry's index          ``then`` ran            the branch's results
        TXN_FAILED           that of the compared key   the key has a value     the position of the comparison
        MARK_EXPIRED         the greatest refused mark                          ``IdempotencyTable.reach_ms``
    """

    code: Code
    revision: int
    found: bool
    value: Any = ""


class Row(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A key's value with its metadata.

    ``revision`` is the index of the log entry that wrote the value. An ``expires_ms`` of 0 means that the key never
    expires. ``created`` is the revision at which the key was created. It is stored as 0 if it equals ``revision`` (see
    ``created_revision``).
    """

    value: Value
    revision: int
    expires_ms: int = 0
    created: int = 0

    @property
    def created_revision(self) -> int:
        return self.created or self.revision


class Dates(msgspec.Struct, array_like=True, gc=False):
    """A ``Row`` decoded only for its revisions and expiry. The value, which may be long, stays encoded."""

    value: msgspec.Raw
    revision: int
    expires_ms: int = 0
    created: int = 0


_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Batch] = msgspec.msgpack.Decoder(Batch)

UNREADABLE = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""Everything that msgspec raises for malformed bytes."""

COMMAND_OVERHEAD_BYTES: Final = 34
"""The maximum size of an encoded command, not counting the contents of its strings.

It covers the MessagePack headers of the array and of the strings, the op, and two nine-byte integers.
"""


class BadBatch(Exception):
    """The bytes of a log entry cannot be decoded as a batch."""


def encode_batch(batch: Batch) -> bytes:
    """Encode a batch as MessagePack.

    If ``lengths`` is None the field is omitted, because dkv versions without sharding reject batches that have it.
    """
    return _encoder.encode((batch.time_ms, batch.commands) if batch.lengths is None else batch)


def decode_batch(payload: bytes) -> Batch:
    """Decode a batch. Raises ``BadBatch`` for wrong types or fields, numbers out of range, and trailing bytes."""
    try:
        return _decoder.decode(payload)
    except UNREADABLE as error:
        raise BadBatch(str(error)) from None


def utf8_bytes(text: Value) -> int:
    """The length of text in UTF-8, or of bytes. Raises ``UnicodeEncodeError`` for a lone surrogate."""
    # For text ``isascii`` only reads a flag, so the common case costs nothing, however long the value.
    return len(text) if text.isascii() or isinstance(text, bytes) else len(text.encode())


def validate(command: Command) -> None:
    """Raise ``BadRequest`` or ``TooLarge`` for a command that a user may not send. dkv's own writes are not checked."""
    if _is_plain(command):
        return
    validate_key(command.key)
    value_bytes = _utf8_size("value", command.value)
    if value_bytes > VALUE_BYTES_MOST:
        raise BeyondCeiling(value_too_large(value_bytes, VALUE_BYTES_MOST).message, value_bytes)
    if not ANY_REVISION <= command.cas <= REVISION_MAX:
        raise BadRequest(
            f"cas is {command.cas}; it is a revision (0: only if the key is absent), at most {REVISION_MAX}."
        )
    if not 0 <= command.ttl_ms <= TTL_MS_MAX:
        raise BadRequest(f"The time to live is {command.ttl_ms} ms; the limits are 0 and {TTL_MS_MAX} ms (100 years).")
    validate_id(text_of(command.id))


def validate_id(id: str) -> None:
    """Raise ``BadRequest`` for an idempotency id that a user may not send."""
    if len(id) > ID_LENGTH_MAX:
        raise BadRequest(f"The id has {len(id)} characters; the limit is {ID_LENGTH_MAX}.")
    _utf8_size("id", id)


def value_too_large(value_bytes: int, limit: int) -> TooLarge:
    """Make the error for a value of more than ``limit`` bytes."""
    return TooLarge(f"The value has {value_bytes} bytes; the limit is {limit} bytes, of text in UTF-8.")


class BeyondCeiling(TooLarge):
    """A value, batch or request body exceeds dkv's absolute size limit, which no cluster setting can raise.

    The cluster's configured limit for values may be lower, but it is checked later. So the HTTP layer adds the
    configured limit to this error's message. Otherwise a user might shorten the value to the absolute limit and be
    refused again.

    ``value_bytes`` is the size of the oversized value, or 0 if the error is not about a single value.
    """

    def __init__(self, message: str, value_bytes: int = 0) -> None:
        super().__init__(message)
        self.value_bytes = value_bytes

    def with_limit(self, value_bytes_max: int) -> TooLarge:
        if self.value_bytes:
            return value_too_large(self.value_bytes, value_bytes_max)
        return TooLarge(f"{self.message} For one value the limit is {value_bytes_max} bytes.")


def _is_plain(command: Command) -> bool:
    """Whether the command is ASCII, within the limits, and has no optional field. Nearly all commands are, so this is
    the fast path of ``validate``.
    """
    key = command.key
    value = command.value
    return (
        not command.id
        and command.cas == ANY_REVISION
        and command.ttl_ms == 0
        and key.isascii()
        and value.isascii()
        and 0 < len(key) <= KEY_BYTES_MAX
        and key[0] != SYSTEM_PREFIX
        and len(value) <= VALUE_BYTES_MAX
    )


def validate_key(key: str) -> None:
    if not key:
        raise BadRequest("The key is empty; a key has at least one character.")
    if key.startswith(SYSTEM_PREFIX):
        raise BadRequest("The key begins with a NUL character; such keys belong to dkv itself.")
    key_bytes = _utf8_size("key", key)
    if key_bytes > KEY_BYTES_MAX:
        raise TooLarge(f"The key has {key_bytes} bytes; the limit is {KEY_BYTES_MAX} bytes of UTF-8.")


def _utf8_size(what: str, text: Value) -> int:
    try:
        return utf8_bytes(text)
    except UnicodeEncodeError:
        raise BadRequest(f"The {what} holds a lone surrogate, which UTF-8 cannot express.") from None
