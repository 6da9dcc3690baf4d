"""Records each call's invocation and end for a linearizability checker, in Jepsen's terms.

``ok`` means that the call took effect, ``fail`` that it certainly did not, and ``info`` that this is unknown. A read
has no effect, so it never ends as ``info``. Invariant: every ``invoke`` has exactly one end, also if the caller is
cancelled.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from types import TracebackType
from typing import Any, Protocol

from dkv.client.requests.calls import Call
from dkv.client.requests.protocol import Answer
from dkv.client.requests.steps import Done
from dkv.errors import DkvError, Outcome


class EventType(StrEnum):
    """The four types of Jepsen's events."""

    INVOKE = "invoke"
    OK = "ok"
    FAIL = "fail"
    INFO = "info"


@dataclass(frozen=True, slots=True)
class Event:
    """The invocation or the end of one call, as recorded in a Jepsen-style history.

    - ``f``: the operation: get, set, delete, incr, batch or txn.
    - ``value``: the value that is written. In an ``ok`` event it can be the result instead: the value that a get has
      read (None for a missing key), whether a delete found the key, or the new sum of an incr.
    - ``revision``: in an ``ok`` event, the key's revision. It is 0 if the key has none or it is unknown.
    - ``node``: ``host:port`` of the last node that answered or failed.
    - ``error``: the error's code.
    - ``time_s``: the event's time on the client's clock.
    """

    process: int
    type: EventType
    f: str
    key: str | None
    value: Any
    time_s: float
    cas: int | None = None
    revision: int = 0
    node: str | None = None
    error: str | None = None


class History(Protocol):
    """A callable that receives a client's history events, in order for each process. ``list.append`` is an example."""

    def __call__(self, event: Event, /) -> object: ...


class Recording:
    """A context manager that records the invocation and the end of one call.

    The ``with`` block must either call ``ok`` or raise an exception.
    """

    def __init__(self, history: History, clock: Callable[[], float], process: int, call: Call[Any]) -> None:
        self._history = history
        self._clock = clock
        self._process = process
        self._call = call

    def __enter__(self) -> Recording:
        self._tell(EventType.INVOKE, self._call.value)
        return self

    def ok(self, done: Done[Any]) -> None:
        """Record that the call has succeeded."""
        value = self._call.value
        revision = 0
        if isinstance(done.value, Answer):
            revision = done.value.revision
            if self._call.f in ("get", "incr"):
                value = done.value.val
            elif self._call.f == "delete":
                value = done.value.found
        elif self._call.f in ("batch", "txn"):
            value = done.value
        self._tell(EventType.OK, value, revision, done.node)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            return
        of_dkv = error if isinstance(error, DkvError) else None
        certain = not self._call.mutation or (of_dkv is not None and of_dkv.outcome is Outcome.NOT_APPLIED)
        self._tell(
            EventType.FAIL if certain else EventType.INFO,
            self._call.value,
            node=of_dkv.node if of_dkv else None,
            error=of_dkv.code if of_dkv else type(error).__name__,
        )

    def _tell(
        self, type: EventType, value: Any, revision: int = 0, node: str | None = None, error: str | None = None
    ) -> None:
        call = self._call
        now = self._clock()
        self._history(Event(self._process, type, call.f, call.key, value, now, call.cas, revision, node, error))
