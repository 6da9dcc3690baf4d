"""The data types for the writes and reads of a model-based test and for their answers, independent of the
HTTP route.
"""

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
    """A struct with a short text form for messages: fields at their defaults are omitted, and long values are
    truncated.
    """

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
    """The result of one command.

    ``is_lost`` means that the command was retried, and the node could no longer return the value that the first attempt
    had read.
    """

    found: bool
    revision: int = 0
    value: Value | None = None
    error: str = ""
    is_lost: bool = False


class Answer(Record, frozen=True):
    """The answer to a write. ``failed`` is the index of the comparison that a ``TXN_FAILED`` error names."""

    results: Sequence[Result] = ()
    succeeded: bool = True
    failed: int | None = None
    deleted: int = 0


class Item(Record, frozen=True):
    """A key as a read returned it.

    A field is None if the read did not include it. A key without a TTL has an infinite ``ttl_s``.
    """

    revision: int
    value: Value | None = None
    created: int | None = None
    ttl_s: float | None = None


class Window(Record, frozen=True):
    """The time range within which a read must have observed the keys: from ``since_s`` to ``until_s``.

    ``promise`` is the guarantee of dkv's manual that requires this. Expiries up to ``answered_s`` may be visible too.
    That time is later than ``until_s`` if the read came from a snapshot or a backup.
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
    """The combined pages of a scan. It covers the keys that sort after ``after``.

    If ``is_complete`` is false, it covers them only up to its last key.
    """

    prefix: str
    items: Sequence[tuple[str, Item]]
    after: str = ""
    is_complete: bool = True
    delimiter: str = ""
    folders: Sequence[str] = ()


Items = Mapping[str, Item | None]
"""The result of a read for each of some keys. None means that the key had no value."""


class Change(Record, frozen=True):
    """An event of a watch."""

    kind: str
    key: str
    value: Value | None
    revision: int
