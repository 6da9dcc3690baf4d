"""Formats values, operations and spans of time for the checker's sentences and tables."""

import json
from typing import Any

from dkv_harness.history.edn import Keyword, written
from dkv_harness.history.operations import Operation
from dkv_harness.history.requests import are_steps, phrase
from dkv_harness.runtime.terminal import bare

CHARS_MAX = 60
ENTRIES_MAX = 16


def shown(value: Any) -> str:
    """Format a value on one short line. A long value keeps its end, because that is where lists and texts differ."""
    if value is None:
        return "nothing"
    if isinstance(value, tuple) and len(value) == 2 and value[0] == "bool":
        value = value[1]
    if isinstance(value, dict):
        entries = [f"{shown(key)}: {shown(item)}" for key, item in value.items()]
        return "{" + ", ".join(entries[:ENTRIES_MAX] + ["…"] * (len(entries) > ENTRIES_MAX)) + "}"
    if isinstance(value, frozenset):
        value = sorted(value, key=repr)
    if isinstance(value, Keyword):
        text = written(value)
    else:
        text = (
            bare(value) if isinstance(value, str) else json.dumps(value, default=str, skipkeys=True, ensure_ascii=False)
        )
    return text if len(text) <= CHARS_MAX else f"…{text[1 - CHARS_MAX :]}"


def described(operation: Operation) -> str:
    """Format an operation, as in ``write v21``, ``read → v17``, ``cas v1 → v2`` or ``delete → found``."""
    f = operation.f
    value = operation.value
    if wide := phrase(operation, shown):
        return wide
    if f in ("read", "get", "dequeue"):
        return f"{f} → {shown(operation.result) if operation.known else '?'}"
    if f == "cas" and isinstance(value, list | tuple) and len(value) == 2:
        return f"cas {shown(value[0])} → {shown(value[1])}"
    payload = operation.result if operation.known and operation.result is not None else value
    if f == "txn" and are_steps(payload):
        return ", ".join(_micro(micro, operation.known) for micro in payload)
    if f == "delete" and isinstance(operation.result, bool):
        return f"delete → {'found' if operation.result else 'nothing there'}"
    asked = f if value is None else f"{f} {shown(value)}"
    return asked if payload == value else f"{asked} → {shown(payload)}"


def _micro(micro: Any, known: bool) -> str:
    f, key, value = micro
    if f in ("r", "read"):
        return f"{shown(key)} → {shown(value) if known else '?'}"
    return f"{shown(key)} {'+' if f == 'append' else '='} {shown(value)}"


def answerer(operation: Operation) -> str:
    """Name the node that answered an operation or, if that is not recorded, the process that sent it."""
    return operation.node or f"process {operation.process}"


def interval(earlier: Operation, later: Operation) -> str:
    """Format the time from the end of ``earlier`` to the start of ``later``, such as ``"40 ms "``.

    The text ends with a space. It is empty if there is no gap between the operations.
    """
    if earlier.return_s is None or later.invoke_s <= earlier.return_s:
        return ""
    gap_ms = (later.invoke_s - earlier.return_s) * 1000
    if gap_ms >= 1000:
        return f"{gap_ms / 1000:.1f} s "
    return f"{gap_ms:.0f} ms " if gap_ms >= 10 else f"{gap_ms:.2g} ms " if gap_ms < 1 else f"{gap_ms:.1f} ms "


def reading(key: Any, value: Any) -> str:
    """Format a read, as in ``read 1 for key x``. The key is None in a history of one register."""
    return f"read {shown(value)}" + ("" if key is None else f" for key {shown(key)}")
