"""This project's history format: JSON lines, with a header and then one event a line, in Jepsen's terms.

An ``invoke`` event begins an operation. One of three events ends it: ``ok`` (it happened, with this result), ``fail``
(it certainly did not happen) or ``info`` (its outcome is unknown).

Invariant (Jepsen's rule): a process does one operation at a time, and does no more after an ``info``. Its client goes
on under a new process number. All times are seconds since the run's start, by the harness's monotonic clock.
"""

from enum import StrEnum
from typing import Any

import msgspec

FORMAT = "dkv-history"
VERSION = 1


class EventType(StrEnum):
    """Jepsen's four types of event."""

    INVOKE = "invoke"
    OK = "ok"
    FAIL = "fail"
    INFO = "info"


class Header(msgspec.Struct, frozen=True, kw_only=True):
    """The first line of a history. ``workload`` names the checker's model that judges it, such as register or set."""

    format: str = FORMAT
    version: int = VERSION
    workload: str = "register"
    system: str = ""
    seed: int | None = None


class Event(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The invocation or completion of an operation.

    ``process`` numbers the client, ``f`` names the operation, and ``node`` is the node that answered. ``value`` depends
    on ``f``:

    - read: None, and on ok the result. That is None for an absent key, a list for a list or set, an int for a counter.
    - write, append, add, increment: the value, element or amount.
    - cas: [expected, new]. Expected is None if the key must be absent.
    - delete: None, and on ok whether the key existed, or None if the store does not say.
    - txn: [[f, key, value], …] where f is r, w or append. On ok the reads have their results.

    A ``fail`` with the error "CAS_MISMATCH" tells the checker something: the key did not have the expected value.

    A run keeps hundreds of thousands of events. They have no reference cycles, so the garbage collector does not track
    them (``gc=False``). A collection that traversed them would stall the clients for 60 ms.
    """

    process: int
    type: EventType
    f: str
    key: str | None = None
    value: Any = None
    time_s: float = 0.0
    node: str | None = None
    error: str | None = None
