"""Pairs a history's events into operations: an invocation together with its completion.

The order of the events in the history, as one recorder wrote them, decides what happened before what. Their times are
used only for display. An operation without a completion, or with an ``info``, has an unknown outcome: it may take
effect at any moment after its invocation.

Invariant: a history in which a process (a client) does two operations at once is refused, because pairing its events
would be a guess.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from dkv_harness.history.events import Event, EventType

NEVER: Final = 1 << 60
"""The value of ``Operation.returned`` if the outcome is unknown. It is a position after every event."""
MISMATCH: Final = "CAS_MISMATCH"
"""The error code of a compare-and-set that failed because the key did not have the expected value.

Like a read, such a failure gives the checker information about the key's value.
"""


class HistoryError(Exception):
    """Raised if a history cannot be understood, so that there is no verdict. The message says where and why."""


@dataclass(slots=True, eq=False, init=False)
class Operation:
    """One operation of a client, from its invocation to its completion.

    ``f`` is the operation's name. ``invoked`` and ``returned`` are the indexes of its two events in the history;
    ``returned`` is ``NEVER`` if the outcome is unknown. ``value`` is the argument, and ``result`` the answer, which is
    None unless ``type`` is ok.
    """

    process: int
    f: str
    key: str | None
    value: Any
    invoked: int
    invoke_s: float
    type: EventType
    result: Any
    returned: int
    return_s: float | None
    node: str | None
    error: str | None

    def __init__(
        self,
        process: int,
        f: str,
        key: str | None,
        value: Any,
        invoked: int,
        invoke_s: float,
        type: EventType = EventType.INFO,
        result: Any = None,
        returned: int = NEVER,
        return_s: float | None = None,
        node: str | None = None,
        error: str | None = None,
    ) -> None:
        # Written out, because mypyc does not compile the ``__init__`` that a dataclass generates.
        self.process = process
        self.f = f
        self.key = key
        self.value = value
        self.invoked = invoked
        self.invoke_s = invoke_s
        self.returned = returned
        self.return_s = return_s
        self.type = type
        self.result = result
        self.node = node
        self.error = error

    @property
    def known(self) -> bool:
        """Whether the operation certainly took effect."""
        return self.type is EventType.OK

    @property
    def answered(self) -> bool:
        """Whether the operation's outcome reveals something about the stored data.

        It does if the operation succeeded, or if it is a cas or transaction that failed because its comparison was
        false.
        """
        return self.known or (self.type is EventType.FAIL and self.error == MISMATCH and self.f in ("cas", "txn"))

    def as_dict(self) -> dict[str, Any]:
        """Return the operation in the form of ``records.Check.operations``."""
        return {
            "process": self.process,
            "f": self.f,
            "key": self.key,
            "value": self.value,
            "result": self.result,
            "type": str(self.type),
            "invoke_s": self.invoke_s,
            "return_s": self.return_s,
            "node": self.node,
            "error": self.error,
        }


@dataclass(slots=True)
class Pairing:
    """Pairs events as they arrive. An invocation adds an entry to ``operations``, and its completion fills it in."""

    operations: list[Operation] = field(default_factory=list)
    events: int = 0
    _open: dict[int, Operation] = field(default_factory=dict)
    _names: dict[str, str] = field(default_factory=dict)
    """Interned operation names and keys. The decoder makes a new string for each event, and keeping those would take a
    third of the memory.
    """

    def feed(self, event: Event) -> Operation | None:
        """Add the next event, and return the operation that it begins or ends, if any. Raises HistoryError."""
        position = self.events
        self.events += 1
        kind = event.type
        if kind is EventType.INVOKE:
            return self._begin(event, position)
        operation = self._open.pop(event.process, None)
        if operation is None:
            if kind is EventType.INFO:
                return None  # An ``info`` without an invocation is a remark by a process that is not a client.
            raise HistoryError(f"event {position + 1}: process {event.process} ends an operation that it never began")
        if event.f != operation.f:
            raise HistoryError(
                f"event {position + 1}: process {event.process} ends a {event.f} but had begun a {operation.f}"
            )
        operation.type = kind
        operation.return_s = event.time_s
        operation.error = event.error
        operation.node = event.node or operation.node
        if kind is not EventType.INFO:
            operation.returned = position
        if kind is EventType.OK:
            operation.result = event.value
        return operation

    def _begin(self, event: Event, position: int) -> Operation:
        before = self._open.get(event.process)
        if before is not None:
            raise HistoryError(
                f"event {position + 1}: process {event.process} begins a {event.f} "
                f"while its {before.f} from event {before.invoked + 1} has not ended"
            )
        f = self._shared(event.f)
        key = None if event.key is None else self._shared(event.key)
        operation = Operation(event.process, f, key, event.value, position, event.time_s, node=event.node)
        self._open[event.process] = operation
        self.operations.append(operation)
        return operation

    def _shared(self, name: str) -> str:
        return self._names.setdefault(name, name)


def pair(events: Iterable[Event]) -> list[Operation]:
    """Return the operations of a whole history, in the order of invocation. Raises HistoryError."""
    pairing = Pairing()
    for event in events:
        pairing.feed(event)
    return pairing.operations
