"""What can be asked of the state machine, what it answers, and their bytes.

A *batch* is one Raft entry's payload: commands in order, and the time by the leader (``log_clock``) that gives
time-to-live its only notion of time (so that expiry is the same on every node and on every replay).
"""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec

from dkv.errors import BadRequest, TooLarge

KEY_BYTES_MAX: Final = 4 * 1024
VALUE_BYTES_MAX: Final = 1024 * 1024
"""UTF-8 bytes, both. Of a value it is the default (``settings``)."""
VALUE_BYTES_MOST = 2 * 1024 * 1024 - 8 * 1024
"""What can be allowed: one entry of the log (``batches.BATCH_BYTES_MAX``), with room for a key and an id."""

ID_LENGTH_MAX: Final = 128
"""Characters. A UUID has 36; the ids of the last minutes are kept in memory on every node."""

TTL_MS_MAX = 100 * 365 * 86_400_000
"""A century: beyond any purpose, and far from where clock + ttl would leave MessagePack's 64 bits."""

TIME_MS_MAX = REVISION_MAX = 2**53
"""Of a proposer's time and of a log index, for the same reason."""

FINGERPRINT_BYTES = 8
ANY_REVISION: Final = -1
"""``Command.cas``: no condition. 0 means "only if absent"."""

SYSTEM_PREFIX: Final = "\x00"
"""Keys that begin so belong to dkv itself (the directory of members); users cannot name them."""


if TYPE_CHECKING:
    Value = str | bytes
else:  # msgspec takes no union of both. What comes from outside is checked by ``validate``.
    Value = Any
"""Text or bytes. Which of both it is, is stored with it, by MessagePack's own types."""


Id = str | tuple[str, str]
"""An idempotency id: the client's text, or from feature level 5 on the name of the client's token and that text."""


NO_MARK: Final = -1


class MarkedId(msgspec.Struct, frozen=True, gc=False, forbid_unknown_fields=True, rename={"id": "i", "mark": "m"}):
    """An idempotency id with the mark of when its call began (``idempotency``), from feature level 6 on. The ids of a
    batch have this form even with ``NO_MARK``: it tells a group, which may not know the level, that it may pack them.
    """

    id: Id
    mark: int


def unmarked(id: Id | MarkedId) -> Id:
    """The id under which the answer is remembered."""
    return id.id if isinstance(id, MarkedId) else id


def text_of(id: Id | MarkedId) -> str:
    """The id as the client wrote it."""
    id = unmarked(id)
    return id if isinstance(id, str) else id[1]


class Op(IntEnum):
    """``GET`` is a read through the log (``level=strong``); ``CLOCK`` only moves time on, for expiry. ``TXN`` has a
    transaction (``transactions``) for its value.
    ``DELETE_PREFIX`` has the prefix for its key, and an entry of its own (``deletions``).

    ``RENEW`` gives a key another time to live, and nothing else changes. The others are about locks (``locks``), whose
    names are no keys. ``SHARD`` has a step between groups (``sharded.entries``) for its value.

    The numbers stand in the log and mean nothing else: each op has a row in ``properties``."""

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


class Command(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """``id`` is the idempotency id, "" for none. ``ttl_ms`` 0: for ever.

    An unknown field is an error: to skip it would be to apply something else than other nodes do.
    """

    op: Op
    key: str = ""
    value: Value = ""
    cas: Annotated[int, msgspec.Meta(ge=ANY_REVISION, le=REVISION_MAX)] = ANY_REVISION
    ttl_ms: Annotated[int, msgspec.Meta(ge=0, le=TTL_MS_MAX)] = 0
    id: Id | MarkedId = ""


class Batch(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The payload of one Raft entry. ``time_ms``: as the proposer's ``LogClock`` has it; versions up to 0.1 wrote
    their wall clock. ``lengths``: how many commands each request has, in a sharded cluster, where a group
    may have to refuse one as a whole."""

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
    """Too much of what was asked for waits already; ask again. It is no answer that an id is remembered with."""
    LOCKED = 6
    LOCK_LOST = 7
    ELSEWHERE = 8
    """A key of the request is in another group, or a transaction over several groups holds it."""
    MARK_EXPIRED = 9
    """The command was not executed, and an earlier attempt may have been: the table of ids does not reach back to the
    command's mark. It is no answer that an id is remembered with."""


class Result(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How a command ended.

    ``revision``: of the key after the command (for CAS_MISMATCH and NOT_FOUND the present one, 0 if there is
    none); of a DELETE that found the key the entry's index, its token for "read your writes".
    ``found``: whether the key had a value before a SET or DELETE, or has one for a GET.
    ``value``: of a GET, else "".

    Of a DELETE_PREFIX: the entry's index, whether there was a key, and how many there were.

    Of a TXN that ran a branch: the entry's index, whether it was ``then``, and a list of that branch's results; of one
    that did not (``TXN_FAILED``) the compared key's present revision, whether it has a value, and the place of the
    comparison.

    Of ``MARK_EXPIRED``: the greatest mark that is refused, and in ``value`` for how many milliseconds back no id has
    been forgotten.
    """

    code: Code
    revision: int
    found: bool
    value: Any = ""


class Row(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A key's value. ``revision``: Raft index of the entry that wrote it. ``expires_ms`` 0: never. ``created``: of the
    entry since which the key has had values without a break, 0 for this very one (see ``created_revision``)."""

    value: Value
    revision: int
    expires_ms: int = 0
    created: int = 0

    @property
    def created_revision(self) -> int:
        return self.created or self.revision


class Dates(msgspec.Struct, array_like=True, gc=False):
    """A ``Row`` without a look at its value, which may be long."""

    value: msgspec.Raw
    revision: int
    expires_ms: int = 0
    created: int = 0


_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Batch] = msgspec.msgpack.Decoder(Batch)

UNREADABLE = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""All that msgspec raises for bytes that are not what was expected."""

COMMAND_OVERHEAD_BYTES: Final = 34
"""Headers of a command's array and strings, its op, and two integers of nine bytes."""


class BadBatch(Exception):
    """Bytes that are no batch of ours."""


def encode_batch(batch: Batch) -> bytes:
    """Batch → MessagePack arrays. Versions without sharding refuse a third element."""
    return _encoder.encode((batch.time_ms, batch.commands) if batch.lengths is None else batch)


def decode_batch(payload: bytes) -> Batch:
    """Bytes → batch. Raises ``BadBatch``: wrong types or fields, numbers out of range, bytes left over."""
    try:
        return _decoder.decode(payload)
    except UNREADABLE as error:
        raise BadBatch(str(error)) from None


def utf8_bytes(text: Value) -> int:
    """Length of text in UTF-8, or of bytes. Raises ``UnicodeEncodeError`` for a lone surrogate."""
    # isascii reads a flag: the common case costs nothing, however long the value.
    return len(text) if text.isascii() or isinstance(text, bytes) else len(text.encode())


def validate(command: Command) -> None:
    """Raises ``BadRequest`` or ``TooLarge`` for what a user may not ask; dkv's own writes need not pass."""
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
    """Raises ``BadRequest`` for an idempotency id that a user may not send."""
    if len(id) > ID_LENGTH_MAX:
        raise BadRequest(f"The id has {len(id)} characters; the limit is {ID_LENGTH_MAX}.")
    _utf8_size("id", id)


def value_too_large(value_bytes: int, limit: int) -> TooLarge:
    """For a value beyond ``limit``."""
    return TooLarge(f"The value has {value_bytes} bytes; the limit is {limit} bytes, of text in UTF-8.")


class BeyondCeiling(TooLarge):
    """A value, batch or body that no cluster takes, whatever its settings.

    It is refused before the cluster's own limit for a value is looked at, which may be lower. The HTTP edge adds that
    limit, so that a user who cuts the value down is not refused again. ``value_bytes``: 0 unless one value is at fault.
    """

    def __init__(self, message: str, value_bytes: int = 0) -> None:
        super().__init__(message)
        self.value_bytes = value_bytes

    def with_limit(self, value_bytes_max: int) -> TooLarge:
        if self.value_bytes:
            return value_too_large(self.value_bytes, value_bytes_max)
        return TooLarge(f"{self.message} For one value the limit is {value_bytes_max} bytes.")


def _is_plain(command: Command) -> bool:
    """ASCII, within the limits, nothing optional: nearly all commands are, and each is checked."""
    key, value = command.key, command.value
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
