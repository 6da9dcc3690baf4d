"""The transactions model: reads, writes and appends on several keys that take effect together.

These are the transactions of Jepsen's checkers Elle and Knossos. All keys form one object, so linearizable means here
what Elle calls strictly serializable. ``cycles`` checks transactions over lists, and ``serial`` those over registers.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from dkv_harness.checker.actions import Action, Kind, Model, value_of
from dkv_harness.history.events import EventType
from dkv_harness.history.operations import HistoryError, Operation

READS = ("r", "read")
WRITES = ("w", "write")


class Micro(NamedTuple):
    """One read, write or append within a transaction. ``f`` is "r", "w" or "append".

    A read's ``value`` is UNREAD if its result is unknown.
    """

    f: str
    key: Any
    value: Any


@dataclass(frozen=True)
class _Unread:
    """The type of UNREAD, the placeholder for the results of the reads in a transaction of unknown outcome."""


UNREAD = _Unread()


def _transaction(operation: Operation) -> Action | None:
    if operation.type is EventType.FAIL:
        return None
    payload = operation.result if operation.known and operation.result is not None else operation.value
    micros = tuple(_micro(micro, operation.known) for micro in payload or ())
    return Action(operation, Kind.STEPS, gives=micros, known=operation.known)


def _micro(micro: Any, known: bool) -> Micro:
    if not isinstance(micro, list | tuple) or len(micro) != 3:
        raise HistoryError(f"each step of a transaction must be [f key value], such as [r x 1], not {micro!r:.60}")
    f, key, value = micro
    if f in READS:
        return Micro("r", value_of(key), value_of(value) if known else UNREAD)
    if f in WRITES:
        return Micro("w", value_of(key), value_of(value))
    if f == "append":
        return Micro("append", value_of(key), value_of(value))
    raise HistoryError(f"a transaction reads (r), writes (w) or appends (append); {f!s:.60} is none of these")


TRANSACTIONS = Model("transactions", None, {"txn": _transaction})


def is_transactional(model: Model) -> bool:
    """Whether ``model`` is the TRANSACTIONS model, regardless of its initial values."""
    return model.name == TRANSACTIONS.name


def appends_only(operations: Iterable[Operation]) -> bool:
    """Whether the transactions contain appends but no plain writes. Failed transactions are counted too.

    Raises HistoryError if a transaction is malformed.
    """
    return {_micro(micro, False).f for each in operations for micro in each.value or ()} - {"r"} == {"append"}


def are_lists(actions: Sequence[Action]) -> bool:
    """Whether the keys are lists. Raises HistoryError for a mix of appends and writes, which cannot be checked."""
    found = {micro.f for action in actions for micro in action.gives}
    if {"w", "append"} <= found:
        raise HistoryError(
            "the transactions mix appends and writes, which cannot be judged together: use only one of the two"
        )
    if found == {"r"}:  # Every append may have failed. Then only a read of an empty list shows that the keys are lists.
        read = {micro.value for action in actions for micro in action.gives} - {None, UNREAD}
        return read == {()}
    return "append" in found
