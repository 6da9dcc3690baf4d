"""Turns results into the JSON bodies of ``POST /``, ``/v1/kv/{key}`` and transactions. Does no I/O.

- set: ``{"val": the value that was set, "revision": its revision, "found": whether the key had a value before}``.
- get: ``{"val", "revision", "found": true}``. A missing key is an error (404 ``KEY_NOT_FOUND``).
- incr: as for a set of the sum, which is decimal text.
- renew: ``{"val": null, "revision": the unchanged revision, "found": true}``. A missing key is an error too.
- delete: ``{"val": null, "revision", "found": whether there was something to delete}``. A missing key is no error, so
  that a delete can be repeated. A client that must know which value it deleted uses ``cas``.

A batch gets an array of these, in order. In a batch, a get or renewal of a missing key is ``{"val": null, "revision":
0, "found": false}``, because one missing key of fifty is not a failed request.

Status 200 means that *all* commands succeeded. Otherwise the status is that of the first failure, and
``failed`` is its position. ``replies`` then has an element for each command, with ``error``, ``code`` and ``outcome``
for the failed ones. The top-level ``outcome`` is ``not_applied`` only if no write of the batch took effect. With
``atomic=false`` a command may also fail with an error of its Raft group, whose ``outcome`` may be ``unknown``.

JSON cannot hold bytes, and there are two ways to return them:

- The commands and routes that dkv's first release had return bytes only with ``encoding=base64``. Otherwise they
  refuse, so that a client of that release cannot mistake the base64 for the value. With that parameter text is base64
  too, and ``type`` says whether the value is text or bytes.
- All later routes use the form ``TYPED``: text is returned as it is, and bytes as base64 with ``encoding`` and
  ``type``.
"""

from base64 import b64encode
from collections.abc import Sequence
from typing import Any, Final, cast

import msgspec
from mypy_extensions import mypyc_attr

from dkv.api.admission.limits import REPLY_VALUE_BYTES_MAX
from dkv.api.bodies import CommandReply, DetailedReply, FailedReply
from dkv.errors import (
    AnswerLost,
    BadRequest,
    CasMismatch,
    DkvError,
    IdReused,
    KeyNotFound,
    MarkExpired,
    NotAnInteger,
    Outcome,
    OutOfRange,
    PreconditionFailed,
    TooLarge,
)
from dkv.kv import counters
from dkv.kv.commands import Code, Command, Op, Result, Row, Value, text_of
from dkv.kv.properties import SETS
from dkv.notation import quoted

BASE64: Final = "base64"


class Form(msgspec.Struct, frozen=True, gc=False):
    """How a client wants values in its reply.

    ``encoding`` is "base64" to encode all values, "bytes" to encode only bytes, or "" for no encoding. ``meta`` adds
    ``created`` and ``ttl``.
    """

    encoding: str = ""
    meta: bool = False


PLAIN: Final = Form()
TYPED: Final = Form("bytes")


encode: Final = msgspec.json.Encoder().encode

_SET: Final = Op.SET
_GET: Final = Op.GET
_OK: Final = Code.OK
_NEEDS_KEY: Final = frozenset({Op.GET, Op.RENEW})


def reply(value: Value | None, revision: int, found: bool, form: Form = PLAIN) -> CommandReply:
    """Make the reply for a value in this form. Raises ``BadRequest`` for bytes if the form has no encoding."""
    if value is not None and (form.encoding == BASE64 or (form.encoding and isinstance(value, bytes))):
        data = value if isinstance(value, bytes) else value.encode()
        kind = "bytes" if isinstance(value, bytes) else "text"
        return DetailedReply(b64encode(data).decode(), revision, found, BASE64, kind)
    if isinstance(value, bytes):
        raise not_text()
    return CommandReply(value, revision, found)


def not_text() -> BadRequest:
    """Return the error for a read that finds a binary value, although the client did not ask for base64.

    The error is not retryable, so that clients of dkv's first release show its message at once instead of retrying.
    """
    error = BadRequest(
        "The value is bytes, which JSON cannot carry as they are. Read it with encoding=base64, or with ?raw."
    )
    error.details["encoding"] = BASE64
    return error


def key_not_found(key: str) -> KeyNotFound:
    """Make the error for a missing key."""
    return KeyNotFound(f"Key {quoted(key)} has no value.")


def error_of(command: Command, result: Result) -> DkvError | None:
    """The error that a result stands for, or None. A missing key is an error only for a GET or a RENEW."""
    if result.code is _OK:
        return None
    if result.code is Code.NOT_FOUND:
        return key_not_found(command.key) if command.op in _NEEDS_KEY else None
    if result.code is Code.CAS_MISMATCH:
        expected = f"revision {command.cas}" if command.cas else "no value"
        mismatch = CasMismatch(
            f"Key {quoted(command.key)} {present(result.revision)}, but cas expects {expected}. Nothing was changed."
        )
        mismatch.details["revision"] = result.revision
        return mismatch
    if result.code is Code.NOT_AN_INTEGER or result.code is Code.OUT_OF_RANGE:
        refusal = _refusal_of_increment(command, result)
        refusal.details["revision"] = result.revision
        return refusal
    return _refusal_of_id(command, result)


def _refusal_of_increment(command: Command, result: Result) -> DkvError:
    if result.code is Code.NOT_AN_INTEGER:
        return NotAnInteger(
            f"The value of key {quoted(command.key)} is not a 64-bit integer, written like 42 or -7, without "
            "blanks or a line break. Nothing was changed; set it to one, or delete it."
        )
    by, least, most = counters.increment_of(command)
    name, bound = ("min", least) if result.value + by < least else ("max", most)
    beyond = "the range of 64 bits" if bound in (counters.LEAST, counters.MOST) else f"{name} {bound}"
    return OutOfRange(
        f"Key {quoted(command.key)} is {result.value}, and adding {by} gives a sum beyond {beyond}. Nothing was "
        f"changed."
    )


def check_id(command: Command, result: Result) -> None:
    """Raise ``IdReused`` or ``MarkExpired`` if the command was not run because its idempotency id was refused."""
    if result.code is Code.ID_REUSED or result.code is Code.MARK_EXPIRED:
        raise _refusal_of_id(command, result)


def _refusal_of_id(command: Command, result: Result) -> DkvError:
    if result.code is Code.ID_REUSED:
        return IdReused(
            f"The id {text_of(command.id)!r} was used before for another command. Nothing was changed; "
            "take a new id for each new command."
        )
    assert result.code is Code.MARK_EXPIRED, f"a {command.op.name} has ended as {result.code.name}"
    reason = "has forgotten ids since this call's mark" if result.revision else "takes no new id with the mark 0"
    unknown = f"the id {text_of(command.id)!r}" if command.id else "this batch"
    expired = MarkExpired(
        f"The cluster does not know {unknown}, and {reason}. This attempt was not applied, and an earlier one may "
        "have been."
    )
    expired.floor = result.revision
    expired.details["reach_s"] = result.value / 1000
    return expired


def precondition_failed(key: str, condition: str, revision: int) -> PreconditionFailed:
    """Return the 412 error for a conditional request.

    ``condition`` is the ``If-Match`` or ``If-None-Match`` header as received. ``revision`` is the key's current
    revision, or 0 if the key is missing.
    """
    failed = PreconditionFailed(f"Key {quoted(key)} {present(revision)}, which fails {condition}. Nothing was changed.")
    failed.details["revision"] = revision
    return failed


def fails(condition: str, command: Command, result: Result) -> bool:
    """Whether a write failed because of its conditional header ``condition``. ``If-Match`` fails for a missing key."""
    return result.code is Code.CAS_MISMATCH or (result.code is Code.NOT_FOUND and condition.startswith("If-Match"))


def reply_of(command: Command, result: Result, form: Form = PLAIN) -> CommandReply:
    """The reply to one command that succeeded."""
    if command.op is _SET or command.op in SETS:
        value = command.value
        if form is PLAIN and isinstance(value, str):  # The most common case.
            return CommandReply(value, result.revision, result.found)
        if isinstance(command.value, bytes) and not form.encoding:  # The value was sent with ?raw.
            form = Form(BASE64)
        return reply(command.value, result.revision, result.found, form)
    if command.op is _GET and result.found:
        if result.value is None:
            return DetailedReply(None, result.revision, True, lost=True)
        return reply(result.value, result.revision, True, form)
    return reply(str(result.value) if isinstance(result.value, int) else None, result.revision, result.found, form)


def row_reply(row: Row | None, form: Form = PLAIN, now_ms: int = 0) -> CommandReply:
    """Return the reply to one get.

    If ``form`` asks for metadata, ``now_ms`` must be the current time on the cluster's clock for expiry. The remaining
    time to live is computed from it.
    """
    if row is None:
        return CommandReply(None, 0, False)
    if form is PLAIN and not isinstance(row.value, bytes):
        return CommandReply(row.value, row.revision, True)
    plain = reply(row.value, row.revision, True, form)
    if not form.meta:
        return plain
    detailed = plain if isinstance(plain, DetailedReply) else DetailedReply(plain.val, plain.revision, True)
    detailed.created = row.created_revision
    detailed.ttl = max(0, row.expires_ms - now_ms) / 1000 if row.expires_ms else None
    return detailed


@mypyc_attr(native_class=False)
class BatchFailure(DkvError):
    """The error for a batch in which a command failed. It has the first failure's code, and every command's result."""

    def __init__(self, first: DkvError, failed: int, replies: list[CommandReply | FailedReply], applied: int) -> None:
        doubtful = sum(isinstance(each, FailedReply) and each.outcome == Outcome.UNKNOWN for each in replies)
        others = (
            f"{applied} took effect"
            if applied
            else "none is known to have taken effect"
            if doubtful
            else "none took effect"
        )
        super().__init__(
            f"Command {failed} of the batch (counted from 0) failed: {first.message} "
            f"Of the rest, {others}; see replies.",
            outcome=Outcome.UNKNOWN if applied or doubtful else Outcome.NOT_APPLIED,
        )
        self.code = first.code
        self.status = first.status
        self.retryable = first.retryable
        self.details.update(first.details)
        self.details.update(failed=failed, replies=msgspec.to_builtins(replies))


def batch_replies(
    commands: Sequence[Command], results: Sequence[Result | DkvError], forms: Sequence[Form] | None = None
) -> list[CommandReply]:
    """The replies to a batch that went through the log. Raises ``BatchFailure`` if a command failed.

    ``forms`` has a form for each command, or is None if all are plain.
    """
    assert len(commands) == len(results), f"{len(results)} results for {len(commands)} commands"
    if forms is None and (plain := _plain_replies(list(commands), list(results))) is not None:
        return plain
    replies = [
        _reply_or_error(*each) for each in zip(commands, results, forms or (PLAIN,) * len(commands), strict=True)
    ]
    done = [each for each in replies if isinstance(each, CommandReply)]
    if len(done) == len(replies):
        return done
    applied = sum(
        isinstance(each, CommandReply) and command.op is not _GET
        for command, each in zip(commands, replies, strict=True)
    )
    raise _failure(replies, [_revision_in(each) for each in results], applied)


def _revision_in(result: Result | DkvError) -> int:
    return 0 if isinstance(result, DkvError) or result.code is Code.MARK_EXPIRED else result.revision


def _plain_replies(commands: list[Command], results: list[Result | DkvError]) -> list[CommandReply] | None:
    """The fast path of ``batch_replies``. Returns None if a command failed, or if a get did not find a text value.

    All sets of one log entry share the same result object, so its fields are read only once.
    """
    replies = []
    last: object = None
    revision: Any = 0
    found = False
    for place, command in enumerate(commands):
        result = results[place]
        if result is not last:
            if isinstance(result, DkvError) or result.code is not _OK or not isinstance(result.value, str):
                return None
            last = result
            revision = result.revision
            found = result.found
        value = command.value
        is_usual = command.op is _SET and isinstance(value, str)
        replies.append(
            CommandReply(cast(str, value), revision, found) if is_usual else reply_of(command, cast(Result, result))
        )
    return replies


def read_replies(
    rows: Sequence[Row | None], forms: Sequence[Form] | None = None, now_ms: int = 0
) -> list[CommandReply]:
    """Return the replies to a batch of gets, given the ``rows`` that were read. Raises ``BatchFailure``."""
    if forms is None and not any(row is not None and isinstance(row.value, bytes) for row in rows):
        return [row_reply(row) for row in rows]
    replies = [
        _row_reply_or_error(row, form, now_ms) for row, form in zip(rows, forms or (PLAIN,) * len(rows), strict=True)
    ]
    done = [each for each in replies if isinstance(each, CommandReply)]
    if len(done) == len(replies):
        return done
    raise _failure(replies, [0 if row is None else row.revision for row in rows], 0)


def _reply_or_error(command: Command, result: Result | DkvError, form: Form) -> CommandReply | DkvError:
    if isinstance(result, DkvError):
        return result
    if result.code is not _OK and result.code is not Code.NOT_FOUND:
        error = error_of(command, result)
        if error is not None:
            return error
    if result.value is None:  # An error, since a ``val`` of null means a missing key to most clients of a batch.
        return AnswerLost(
            f"This batch was carried out before, and read key {quoted(command.key)} at revision {result.revision}. "
            "That value cannot be returned again. No write was applied twice; read the key for its present value."
        )
    try:
        return reply_of(command, result, form)
    except BadRequest as error:
        return error


def _row_reply_or_error(row: Row | None, form: Form, now_ms: int) -> CommandReply | DkvError:
    try:
        return row_reply(row, form, now_ms)
    except BadRequest as error:
        return error


def _failure(replies: Sequence[CommandReply | DkvError], revisions: Sequence[int], applied: int) -> BatchFailure:
    first, failed = next((each, place) for place, each in enumerate(replies) if isinstance(each, DkvError))
    shown = [
        FailedReply(each.message, each.code, each.outcome, revision) if isinstance(each, DkvError) else each
        for each, revision in zip(replies, revisions, strict=True)
    ]
    failure = BatchFailure(first, failed, shown, applied)
    expired = [each for each in replies if isinstance(each, MarkExpired)]
    if expired:  # The commands may be in different Raft groups, so combine their details.
        failure.floor = max([each.floor or 0 for each in expired])
        failure.details["reach_s"] = min([each.details["reach_s"] for each in expired])
    return failure


def check_reply_size(replies: Sequence[CommandReply], *, applied: bool) -> None:
    """Raise ``TooLarge`` if the values are so large that building the reply would stall the event loop.

    ``applied`` says that the request also had writes. They have already taken effect, and the error does not undo them.
    """
    size = sum(len(reply.val or "") for reply in replies)
    if size > REPLY_VALUE_BYTES_MAX:
        done = "Its mutations took effect, only the reply is refused" if applied else "Nothing was changed"
        raise TooLarge(
            f"The values of this batch come to {size} characters, more than the {REPLY_VALUE_BYTES_MAX} that one reply "
            f"may have. {done}; ask for fewer keys at once.",
            outcome=Outcome.UNKNOWN if applied else Outcome.NOT_APPLIED,
        )


def present(revision: int) -> str:
    """Describe a key's state for a message. ``revision`` is 0 for a key without a value."""
    return f"is at revision {revision}" if revision else "has no value"
