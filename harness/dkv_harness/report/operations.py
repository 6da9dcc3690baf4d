"""Prepares a history's operations for display: pairs the events, gives each client a row, and formats labels."""

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from dkv_harness.history.events import Event, EventType
from dkv_harness.history.operations import MISMATCH, HistoryError, Operation, Pairing
from dkv_harness.history.requests import are_steps, phrase
from dkv_harness.runtime.terminal import bare

READS = frozenset({"read", "get"})
DESCRIPTION_CHARS_MAX = 60


def paired(events: Iterable[Event]) -> tuple[Operation, ...]:
    """Pair events into operations, in order of invocation.

    An event that makes the history malformed is skipped; the checker reports it.
    """
    pairing = Pairing()
    for event in events:
        try:
            pairing.feed(event)
        except HistoryError:
            continue
    return tuple(sorted(pairing.operations, key=lambda operation: operation.invoke_s))


def answered(operation: Operation) -> bool:
    """Whether the system served the operation: it is ok, or it is a cas that was answered with a mismatch."""
    return operation.known or mismatched(operation)


def mismatched(operation: Operation) -> bool:
    """Whether the operation is a cas that failed because the key did not have the expected value."""
    return operation.type is EventType.FAIL and operation.error == MISMATCH


def client_rows(operations: Sequence[Operation]) -> Mapping[int, int]:
    """Map each process number of the history to a row of the timeline, so that each client stays in one row.

    After an operation with an unknown outcome, a client continues under a new process number. A new process therefore
    gets the row that became free most recently, which is normally the same client's.
    """
    first: dict[int, float] = {}
    last: dict[int, float] = {}
    for operation in operations:
        first.setdefault(operation.process, operation.invoke_s)
        end_s = float("inf") if operation.return_s is None else operation.return_s
        last[operation.process] = max(last.get(operation.process, 0.0), end_s)
    free_at: list[float] = []
    row_of: dict[int, int] = {}
    for process in sorted(first):
        free = [row for row, at_s in enumerate(free_at) if at_s <= first[process]]
        row = max(free, key=lambda row: free_at[row]) if free else len(free_at)
        if row == len(free_at):
            free_at.append(0.0)
        free_at[row] = last[process]
        row_of[process] = row
    return row_of


def describe(operation: Operation) -> str:
    """Return a short label such as ``write v21``, ``read → v17`` or ``cas v1 → v2``."""
    asked = operation.value
    if wide := phrase(operation, shown):
        return wide
    if operation.f in READS:
        answer = shown(operation.result) if operation.type is EventType.OK else "?"
        return f"{operation.f} → {answer}"
    if operation.f == "cas" and isinstance(asked, list | tuple) and len(asked) == 2:
        return f"cas {shown(asked[0])} → {shown(asked[1])}"
    micros = operation.result if operation.known and operation.result is not None else asked
    if operation.f == "txn" and are_steps(micros):
        return ", ".join(_micro(*micro) for micro in micros)
    return operation.f if asked is None else f"{operation.f} {shown(asked)}"


def _micro(f: str, key: Any, value: Any) -> str:
    """Format one step of a transaction: ``x + 1`` is an append, ``x = 1`` a write and ``x → 1`` a read."""
    sign = {"append": "+", "w": "=", "write": "="}.get(f, "→")
    return f"{shown(key)} {sign} {shown(value)}"


def shown(value: Any) -> str:
    """Format a value on one short line, with ∅ for absent.

    A long value keeps both of its ends, because the last elements of a list are the most informative.
    """
    if value is None:
        return "∅"
    text = bare(value) if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    half = DESCRIPTION_CHARS_MAX // 2
    return text if len(text) <= DESCRIPTION_CHARS_MAX else f"{text[: half - 1]}…{text[-half:]}"
