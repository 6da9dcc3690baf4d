"""An owner's writes and reads with their answers, whichever route has carried them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from reprlib import Repr
from typing import Literal

from msgspec import Struct, structs

from dkv_harness.workloads.owners.model.promises import Promise

Value = str | bytes

_short = Repr()
_short.maxstring = 60
_short.maxother = 160


class Record(Struct, frozen=True):
    """A struct that fits into a message: it is shown without its defaults, and with long values cut."""

    def __repr__(self) -> str:
        shown = []
        for field in structs.fields(self):
            value = getattr(self, field.name)
            if value != field.default:
                shown.append(f"{field.name}={_short.repr(value)}")
        return f"{type(self).__name__}({', '.join(shown)})"


class Command(Record, frozen=True):
    """A command of ``POST /``."""

    cmd: Literal["get", "set", "delete", "renew", "incr"]
    key: str
    value: Value | None = None
    cas: int | None = None
    ttl_s: float | None = None
    keep_ttl: bool = False
    by: int | None = None
    min: int | None = None
    max: int | None = None


class Batch(Record, frozen=True):
    commands: Sequence[Command]
    is_atomic: bool = True


class Comparison(Record, frozen=True):
    key: str
    target: Literal["exists", "revision", "created", "val"]
    op: str
    operand: Value | int


class Txn(Record, frozen=True):
    comparisons: Sequence[Comparison]
    then: Sequence[Command]
    otherwise: Sequence[Command] | None = None


class DeletePrefix(Record, frozen=True):
    prefix: str


Write = Command | Batch | Txn | DeletePrefix


class Result(Record, frozen=True):
    """What one command has answered. With ``is_lost``, a repetition could not return the value that was read."""

    found: bool
    revision: int = 0
    value: Value | None = None
    error: str = ""
    is_lost: bool = False


class Answer(Record, frozen=True):
    """The answer to a write. ``failed`` is the place of the comparison that a ``TXN_FAILED`` names."""

    results: Sequence[Result] = ()
    succeeded: bool = True
    failed: int | None = None
    deleted: int = 0


class Item(Record, frozen=True):
    """A key as a read shows it. None is what the read does not tell, and a permanent key has an infinite ``ttl_s``."""

    revision: int
    value: Value | None = None
    created: int | None = None
    ttl_s: float | None = None


class Window(Record, frozen=True):
    """A read's claim to show the keys as they were between ``since_s`` and ``until_s``, which ``promise`` backs.

    Keys may have expired up to ``answered_s``. That is later than ``until_s`` for a snapshot or a backup.
    """

    promise: Promise
    since_s: float
    until_s: float
    answered_s: float
    is_one_state: bool = True
    is_strong: bool = False

    @property
    def is_linearizable(self) -> bool:
        return self.promise is Promise.READS


class Listing(Record, frozen=True):
    """The pages of a scan. It has covered the keys after ``after``, up to its last if it is not ``is_complete``."""

    prefix: str
    items: Sequence[tuple[str, Item]]
    after: str = ""
    is_complete: bool = True
    delimiter: str = ""
    folders: Sequence[str] = ()


Items = Mapping[str, Item | None]
"""What a read shows of some keys. None is a key without a value."""


class Change(Record, frozen=True):
    """An event of a watch."""

    kind: str
    key: str
    value: Value | None
    revision: int
