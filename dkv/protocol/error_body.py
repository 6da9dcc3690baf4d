"""Encodes errors as JSON for nodes, and decodes them for clients and other nodes. Does no I/O.

Both directions use the fields that the classes in ``dkv.errors`` declare, so the decoder cannot lose a field that a
node sends.
"""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from dkv.errors import BY_CODE, DkvError, InternalError, LeaderHint, Outcome

BATCH_FIELDS: Final[Mapping[str, Any]] = {"failed": int, "replies": list[dict[str, Any]]}
"""The extra fields in the error reply to a batch of commands.

The reply has the error code of the first command that failed, and ``failed`` is that command's position. ``replies``
holds a reply or an error for each command.
"""

FIELDS: Final[Mapping[str, Any]] = {
    **{name: kind for error in BY_CODE.values() for name, kind in error.fields.items()},
    **BATCH_FIELDS,
}
"""Maps the name of each optional error field, which only some kinds of error have, to its type."""


class _Common(msgspec.Struct):
    """The fields that all errors share. Older nodes, and the per-command errors in a batch, may omit some of them."""

    error: str
    code: str
    outcome: str = ""
    retryable: bool | None = None
    request_id: str | None = None
    leader: LeaderHint | None = None
    retry_after_s: float | None = None


_Body: Final[Any] = msgspec.defstruct(
    "_Body", [(name, kind | None, None) for name, kind in FIELDS.items()], bases=(_Common,)
)
_decode: Final = msgspec.json.Decoder(_Body).decode


def document_of(error: DkvError, outcome: Outcome, request_id: str, retry_after_s: float | None) -> dict[str, Any]:
    """Return the body of the reply to a request that has ended with ``error``."""
    document: dict[str, Any] = {
        "error": error.message,
        "code": error.code,
        "outcome": outcome,
        "retryable": error.retryable,
        "request_id": request_id,
    }
    if error.leader is not None:
        document["leader"] = error.leader
    if retry_after_s is not None:
        document["retry_after_s"] = retry_after_s
    declared = FIELDS if "replies" in error.details else error.fields
    assert error.details.keys() <= declared.keys(), f"{error.code} does not declare all of {sorted(error.details)}"
    return document | error.details


def parse_error(body: bytes | dict[str, Any], kinds: Mapping[str, type[DkvError]] = BY_CODE) -> DkvError:
    """Parse the body of an error reply, or the error of one command in a batch's reply, into an exception object.

    Raises ``ValueError`` if ``body`` is not a dkv error.
    """
    sent = _decode(body) if isinstance(body, bytes) else msgspec.convert(body, _Body)
    try:
        outcome = Outcome(sent.outcome)
    except ValueError:
        outcome = None
    error = kinds.get(sent.code, InternalError)(
        sent.error if sent.code in kinds else f"{sent.code}: {sent.error}",
        outcome=outcome,
        leader=sent.leader,
        retry_after_s=sent.retry_after_s,
        retryable=sent.retryable,
    )
    error.request_id = sent.request_id
    error.details = {name: value for name in FIELDS if (value := getattr(sent, name)) is not None}
    return error


def kind_of(reply: Mapping[str, Any]) -> type[DkvError] | None:
    """Return the class of the error in one of a batch's replies, or None if that command has succeeded."""
    return BY_CODE.get(reply["code"], InternalError) if "code" in reply else None


def kinds_in(error: DkvError) -> list[type[DkvError] | None]:
    """Return the error class of each command of a failed request, with None for a command that succeeded."""
    return [kind_of(each) for each in error.details.get("replies") or [{"code": error.code}]]
