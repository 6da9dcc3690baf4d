"""The JSON bodies of requests for keys and of their replies, which compiled modules cannot define.

msgspec validates them, and ``/openapi.json`` shows their docstrings.
"""

from typing import Annotated, Literal

import msgspec

from dkv.errors import Outcome
from dkv.kv.commands import KEY_BYTES_MAX, VALUE_BYTES_MAX


class CommandBody(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """One command of ``POST /``. A field that is null counts as absent. ``ttl`` is in seconds. ``encoding`` applies to
    ``val`` in both request and reply. With ``meta``, a get also returns ``created`` and ``ttl``. With ``keep_ttl``,
    a set leaves the time to live as it is. An incr adds ``by`` (default 1), unless the sum would be beyond ``min`` or
    ``max``. These three may be decimal text, since JavaScript's numbers end at 2^53.

    ``val`` is ignored by get and delete, and ``level`` by set and delete, because some clients always send all fields.
    """

    cmd: str
    key: str
    val: str | None = None
    level: str | None = None
    cas: int | None = None
    ttl: float | None = None
    id: str | None = None
    encoding: str | None = None
    meta: bool = False
    keep_ttl: bool | None = None
    by: int | str | None = None
    min: int | str | None = None
    max: int | str | None = None


class PutBody(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """The body of ``PUT /v1/kv/{key}`` as an object. The body may also be a bare JSON string, which is the value."""

    val: str
    cas: int | None = None
    ttl: float | None = None
    id: str | None = None
    encoding: str | None = None
    keep_ttl: bool | None = None


class DeleteBody(msgspec.Struct, gc=False):
    """The optional body of ``DELETE /v1/kv/{key}``. Other fields are ignored."""

    cas: int | None = None
    id: str | None = None


class TolerantDeleteBody(msgspec.Struct):
    """A ``DeleteBody`` as it is decoded. Some clients send a resource with a numeric ``id``, which is ignored."""

    cas: int | None = None
    id: object = None


class CommandReply(msgspec.Struct, gc=False):
    """The reply to one command that succeeded."""

    val: str | None
    revision: int
    found: bool


class DetailedReply(CommandReply, gc=False, omit_defaults=True):
    """A command's reply that also has optional fields.

    ``encoding`` and ``type`` ("text" or "bytes") describe ``val``. ``created`` is the revision at which the key was
    created. ``ttl`` is the seconds until the key expires, or null. ``lost`` appears in the reply to a retried
    transaction. It says that the value which the transaction read cannot be returned, because the key has changed
    since.
    """

    encoding: str | msgspec.UnsetType = msgspec.UNSET
    type: str | msgspec.UnsetType = msgspec.UNSET
    created: int | msgspec.UnsetType = msgspec.UNSET
    ttl: float | msgspec.UnsetType | None = msgspec.UNSET
    lost: bool | msgspec.UnsetType = msgspec.UNSET


class FailedReply(msgspec.Struct, gc=False):
    """The reply to one command of a batch that failed."""

    error: str
    code: str
    outcome: Outcome
    revision: int


class PlainSet(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """A set command without optional fields, for the fast path of batches.

    The lengths are limited in characters, to a quarter of the limits in bytes, since a character has up to four bytes.
    """

    cmd: Literal["set"]
    key: Annotated[str, msgspec.Meta(min_length=1, max_length=KEY_BYTES_MAX // 4)]
    val: Annotated[str, msgspec.Meta(max_length=VALUE_BYTES_MAX // 4)]


class DeletedBody(msgspec.Struct, gc=False):
    """The number of deleted keys, and the revision of their deletion, which is 0 if there were none."""

    deleted: int
    revision: int


class TxnReplies(msgspec.Struct):
    """The part of a transaction's reply that a forwarding node decodes."""

    replies: list[DetailedReply]


class Event(msgspec.Struct, gc=False, omit_defaults=True):
    """One change that a watch reports.

    ``kind`` is set, delete, expire or delete_prefix. For delete_prefix, ``key`` is the prefix. ``revision`` is the
    revision of the change. Only a set has ``val``. ``encoding`` and ``type`` are present if the value is bytes.
    ``more`` says that the next event belongs to the same atomic write.
    """

    kind: str
    key: str
    revision: int
    val: str | msgspec.UnsetType = msgspec.UNSET
    encoding: str | msgspec.UnsetType = msgspec.UNSET
    type: str | msgspec.UnsetType = msgspec.UNSET
    more: bool = False


class End(msgspec.Struct, gc=False):
    """Why the stream ends, in the same fields as any other error."""

    error: str
    code: str
    retryable: bool = True
    next: str | msgspec.UnsetType = msgspec.UNSET
    """The address of the node at which the watch had best resume, if there is a reason to prefer one."""


class CompareBody(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """One comparison. Exactly one of ``val``, ``revision``, ``created`` and ``exists`` must be given. The key's current
    value is the left operand of ``op``, and the given value is the right operand. ``encoding`` applies to ``val``.
    """

    key: str
    val: str | None = None
    revision: int | None = None
    created: int | None = None
    exists: bool | None = None
    op: str = "="
    encoding: str | None = None


class TxnBody(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """The body of ``POST /v1/txn``. ``id`` is the idempotency id."""

    then: list[CommandBody] = []
    compare: list[CompareBody] = []
    otherwise: list[CommandBody] | None = msgspec.field(name="else", default=None)
    id: str | None = None


class TxnReply(msgspec.Struct, gc=False):
    """The reply to a transaction. ``succeeded`` says that all comparisons held, so the ``then`` commands ran."""

    succeeded: bool
    replies: list[CommandReply | DetailedReply]


class Item(msgspec.Struct, gc=False):
    """One key of a page. ``val`` is left out if only keys were asked for. ``ttl`` is the seconds left, if the key
    expires. ``encoding`` and ``type`` mark a value that is bytes.
    """

    key: str
    val: str | msgspec.UnsetType = msgspec.UNSET
    revision: int = 0
    ttl: float | msgspec.UnsetType = msgspec.UNSET
    encoding: str | msgspec.UnsetType = msgspec.UNSET
    type: str | msgspec.UnsetType = msgspec.UNSET


class PageBody(msgspec.Struct, gc=False):
    """One page of a scan.

    To get the next page, send the value of ``next`` as the query parameter ``token``. On the last page ``next`` is
    null. The reply's field ``token`` has a different purpose: it is a position from which a watch can begin.

    If the scan has a delimiter, keys that contain the delimiter after the prefix are grouped into ``folders``.
    """

    items: list[Item]
    next: str | None
    token: str
    folders: list[str] | msgspec.UnsetType = msgspec.UNSET


class CountBody(msgspec.Struct, gc=False):
    """The number of keys."""

    count: int
