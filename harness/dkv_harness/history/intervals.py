"""Converts a history with one row per operation into Jepsen's form, with an invocation and a completion for each.

A row may give the times at which its operation began and ended. If it gives only the end, the operation is assumed to
have begun right after the previous operation of the same client ended. That is the earliest possible start. It is a
safe assumption, because a longer interval can never create a false violation.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from dkv_harness.history import times
from dkv_harness.history.edn import Map
from dkv_harness.history.operations import HistoryError

SYNONYMS = {
    "process": ("client", "clientid", "client_id", "process_id", "thread", "session"),
    "f": ("op", "operation", "function"),
    "type": ("status", "outcome"),
    "value": ("val", "input"),
    "result": ("output",),
    "start": ("call", "invoke", "begin", "began", "start_time", "call_time"),
    "end": ("return", "complete", "finish", "ended", "end_time", "return_time"),
}
NAMES = {synonym: name for name, synonyms in SYNONYMS.items() for synonym in synonyms}
UNITS = ("", "_s", "_ms", "_us", "_ns")
OUTCOMES = {"ok": "ok", "success": "ok", "fail": "fail", "info": "info", "unknown": "info", "timeout": "info"}
VALUE_IS_RESULT = ("read", "get", "dequeue", "watch", "acquire", "delete")
"""The operations for which a row's ``value`` field holds the result instead of an argument.

This applies only if the row has no separate ``result`` field.
"""
ENDLESS = 2**63 - 1
"""Go's largest time, which users of the checker Porcupine give as the end of operations that never returned."""


@dataclass(frozen=True, slots=True)
class Unfolded:
    """A history's rows after each operation has been split into an invocation and a completion.

    If ``closed`` is true, each operation is a closed interval of time. Only the timestamps then determine the order,
    not the order of the rows, and two operations overlap even if one ends exactly when the other begins. ``beginnings``
    says whether the file records when operations began. ``sessions`` says whether it records which operations belong to
    the same client.
    """

    rows: Sequence[Map]
    closed: bool = False
    beginnings: bool = True
    sessions: bool = True


def canonical(name: Any) -> str:
    """Return the standard name of a column or field. For example, ``Call (ms)`` becomes ``start_ms``."""
    plain = re.sub(r"[\W_]+", "_", str(name).lower()).strip("_")
    unit = next((unit for unit in UNITS[1:] if plain.endswith(unit)), "")
    return NAMES.get(plain.removesuffix(unit), plain.removesuffix(unit)) + unit


def row_at(line: int, fields: dict[str, Any]) -> Map:
    """Make a row that error messages attribute to this line of the file."""
    row = Map(fields)
    row.line = line
    return row


def unfolded(rows: Sequence[Map]) -> Unfolded:
    """Split each row into two events, unless the rows are events already. Raises HistoryError."""
    if any(row.get("type") == "invoke" for row in rows):
        return Unfolded(rows)
    named = [row_at(row.line, {canonical(name): value for name, value in row.items()} | row) for row in rows]
    named = [row for row in named if row.get("process") not in ("nemesis", ":nemesis")]
    if not named or not all("f" in row or "type" in row for row in named):
        return Unfolded(rows)
    for unit in UNITS:
        if any(f"start{unit}" in row for row in named):
            return _of_intervals(named, unit)
    if all(row.get("type") == "info" for row in named):
        return Unfolded(rows)
    return _of_completions(named)


def _as_events(row: Map, *, ended: bool = True) -> tuple[Map, Map]:
    outcome = row.get("type", "ok") if ended else row.get("type") or "info"
    if str(outcome) not in OUTCOMES:
        raise HistoryError(
            f"line {row.line}: {outcome!r} is not a type of event: expected one of invoke, ok, fail, info"
        )
    if "type" not in row and row.get("error") and ended:
        raise HistoryError(
            f"line {row.line} has an error and no type: set its type to fail if the operation did not take effect, or "
            "to info if that is unknown"
        )
    if not ended and OUTCOMES[outcome] == "ok":
        raise HistoryError(f"line {row.line}: an operation that is ok needs an end time")
    same = {name: row[name] for name in ("process", "f", "key", "node") if name in row}
    value = row.get("value")
    result = row.get("result")
    question = row.get("f") in VALUE_IS_RESULT
    if "result" not in row or (result is None and row.get("f") in ("read", "get")):
        result = value
        value = None if question and not _has_keys(row) else value
    answer = {"value": result} if row.keys() & {"value", "result"} else {}
    return (
        row_at(row.line, {**same, "type": "invoke", "value": value}),
        row_at(row.line, {**same, "type": OUTCOMES[outcome], "error": row.get("error"), **answer}),
    )


def _has_keys(row: Map) -> bool:
    """Whether ``row`` is a read whose value may also contain the key, as in Jepsen's [key value] or [[r key value] …].

    If so, the value must be copied to the read's invocation event, which would otherwise lack the key.
    """
    return row.get("f") in ("read", "get") and "key" not in row and isinstance(row.get("value"), tuple)


def _of_intervals(rows: Sequence[Map], unit: str) -> Unfolded:
    if not any(f"end{unit}" in row for row in rows):
        raise HistoryError(f"the rows have start{unit} and no end{unit}: both are needed, in the same unit")
    halves: list[Map] = []
    for row in rows:
        start, end = row.get(f"start{unit}"), row.get(f"end{unit}")
        if start is None:
            raise HistoryError(f"line {row.line} has no start time, although other lines do")
        first, second = _as_events(row, ended=end not in (None, ENDLESS, str(ENDLESS)))
        second[f"time{unit}"] = start if second["type"] == "info" or end is None else end
        first[f"time{unit}"] = start
        halves += [first, second]
    when: list[Any] = times.moments(halves)[0]
    order = sorted(range(0, len(halves), 2), key=lambda place: when[place : place + 2])
    busy_until = dict[Any, Any]()
    sessions = True
    for place in order:
        process = halves[place].get("process")
        start, end = when[place : place + 2]
        if end < start:
            raise HistoryError(f"line {halves[place].line}: the operation ends before it begins")
        sessions = sessions and process is not None and busy_until.get(process, start) <= start
        busy_until[process] = end
    if not sessions:
        for place, half in enumerate(halves):
            half["process"] = place // 2
    return Unfolded([half for place in order for half in halves[place : place + 2]], closed=True, sessions=sessions)


def _of_completions(rows: Sequence[Map]) -> Unfolded:
    for row in rows:
        if row.get("process") is None:
            raise HistoryError(
                f"line {row.line}: this row has no process, and the history records only when operations ended, so "
                "concurrency cannot be determined: add a process or a start time to each row"
            )
        row.update({f"time{unit}": row[f"end{unit}"] for unit in UNITS if f"end{unit}" in row})
    when: list[Any] = times.moments(rows)[0]
    timed = None not in when
    if not timed and all(str(row.get("index")).isdecimal() for row in rows):
        when = [int(row["index"]) for row in rows]
    if None not in when:
        rows = [rows[place] for place in sorted(range(len(rows)), key=when.__getitem__)]
    slots: list[list[Map]] = [[]]
    previous: dict[Any, int] = {}
    for row in rows:
        slot = previous.get(row["process"], 0)
        first, second = _as_events(row)
        for half, moment in ((first, rows[max(slot - 1, 0)]), (second, row)) if timed else ():
            half.update({name: moment[name] for name in times.SCALES if name in moment})
        slots[slot].append(first)
        previous[row["process"]] = len(slots)
        slots.append([second])
    return Unfolded([half for slot in slots for half in slot], closed=timed, beginnings=len(previous) == 1)
