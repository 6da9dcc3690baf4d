"""The JSON of commands and their replies: what msgspec checks, and what ``/openapi.json`` shows."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from dkv.errors import Outcome
from dkv.kv.commands import KEY_BYTES_MAX, VALUE_BYTES_MAX


class CommandBody(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """One command of ``POST /``. ``None`` and absent are the same. ``ttl``: seconds. ``encoding``: of ``val``, in both
    directions. ``meta``: a get is to tell ``created`` and ``ttl``.

    ``val`` is ignored by get and delete, ``level`` by set and delete: some clients always send all fields.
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


class PutBody(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """``PUT /v1/kv/{key}`` as an object; a bare JSON string is the value alone."""

    val: str
    cas: int | None = None
    ttl: float | None = None
    id: str | None = None
    encoding: str | None = None


class DeleteBody(msgspec.Struct, gc=False):
    """``DELETE /v1/kv/{key}`` needs no body, and whatever else is in one means nothing."""

    cas: int | None = None


class Reply(msgspec.Struct, gc=False):
    """One command that succeeded."""

    val: str | None
    revision: int
    found: bool


class DetailedReply(Reply, gc=False, omit_defaults=True):
    """With what a ``Form`` asked for: ``encoding`` and ``type`` ("text" or "bytes"); ``created`` (revision) and ``ttl``
    (seconds that are left, null for ever). ``lost``: a transaction read the value, but its first reply did not arrive,
    and the key has changed since."""

    encoding: str | msgspec.UnsetType = msgspec.UNSET
    type: str | msgspec.UnsetType = msgspec.UNSET
    created: int | msgspec.UnsetType = msgspec.UNSET
    ttl: float | msgspec.UnsetType | None = msgspec.UNSET
    lost: bool | msgspec.UnsetType = msgspec.UNSET


class FailedReply(msgspec.Struct, gc=False):
    """One command of a batch that did not."""

    error: str
    code: str
    outcome: Outcome
    revision: int


class PlainSet(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """A set with nothing optional, and within the limits whatever its characters take in UTF-8."""

    cmd: Literal["set"]
    key: Annotated[str, msgspec.Meta(min_length=1, max_length=KEY_BYTES_MAX // 4)]
    val: Annotated[str, msgspec.Meta(max_length=VALUE_BYTES_MAX // 4)]
