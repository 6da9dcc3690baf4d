"""Converts the JSON records of Porcupine, a linearizability checker in Go, into rows with one operation each.

Both its ``Operation`` and its ``Event`` records are read. The format of their inputs and outputs depends on the user's
model. The formats of Porcupine's own examples are understood: a key-value store (``Op``, ``Key``, ``Value``) and
Jepsen's etcd register (``Op``, ``Arg1``, ``Arg2``). Any other input becomes the value of an operation named ``call``,
which the user can check with a custom model.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from dkv_harness.history.edn import Map
from dkv_harness.history.intervals import ENDLESS, row_at
from dkv_harness.history.operations import MISMATCH, HistoryError

KV_OPERATIONS = ("get", "put", "append")
ETCD_OPERATIONS = ("read", "write", "cas")
RETURNS = {"false": False, "0": False, "call": False, "true": True, "1": True, "return": True}


def rows(records: Sequence[Map]) -> list[Map] | None:
    """Return a row for each operation, or None if the records are not Porcupine's. Raises HistoryError."""
    names = set(_fields(records[0])) if records else set()
    if names & {"f", "op", "type"} or not ({"input", "call"} <= names or {"kind", "id"} <= names):
        return None
    found = [row_at(record.line, _fields(record)) for record in records]
    found = found if "call" in names else _paired(found)
    named = any(record.get("clientid") for record in found)  # ClientId is optional, and 0 where it was not set.
    return [_row(record, named) for record in found]


def _fields(value: Any) -> dict[str, Any]:
    return {str(name).lower().replace("_", ""): value[name] for name in value} if isinstance(value, Mapping) else {}


def _paired(events: Sequence[Map]) -> list[Map]:
    calls: dict[Any, Map] = {}
    for place, event in enumerate(events):
        returns = RETURNS.get(str(event.get("kind")).lower())
        call = calls.get(event.get("id"))
        if returns is False and call is None:
            calls[event.get("id")] = row_at(event.line, {**event, "input": event.get("value"), "call": place})
        elif returns and call is not None and "return" not in call:
            call.update({"output": event.get("value"), "return": place})
        else:
            raise HistoryError(
                f"line {event.line}: the Id {event.get('id')} needs one call (Kind false), then one return (Kind true)"
            )
    return list(calls.values())


def _row(record: Map, named: bool) -> Map:
    if record.get("input") in (None, {}):
        raise HistoryError(
            f"line {record.line}: the input is empty; Go writes only exported struct fields to JSON, so begin their "
            "names with a capital letter"
        )
    end = record.get("return")
    row = {"process": record.get("clientid", 0) if named else None, "start": record.get("call"), "end": end}
    row |= {"type": "ok", **_meaning(record["input"], record.get("output"))}
    if end in (None, ENDLESS) or _fields(record.get("output")).get("unknown") is True:
        row |= {"type": "info", "error": None}
    return row_at(record.line, row)


def _meaning(input_: Any, output: Any) -> dict[str, Any]:
    asked = _fields(input_)
    answer = _fields(output)
    f = asked.get("op")
    names = ETCD_OPERATIONS if "arg1" in asked else KV_OPERATIONS
    if str(f).removesuffix(".0") in ("0", "1", "2") and asked.keys() & {"key", "arg1"}:
        f = names[int(str(f)[0])]
    plain = asked.keys() <= {"op", "key", "value", "arg1", "arg2"} and answer.keys() <= {
        "value",
        "ok",
        "exists",
        "unknown",
    }
    if not isinstance(f, str) or not plain:
        return {"f": "call", "value": input_, "result": output}
    f = f.lower()
    value = asked.get("value", asked.get("arg1"))
    result = None if answer.get("exists") is False else answer.get("value") if isinstance(output, Mapping) else output
    row = {"f": f, "key": asked.get("key"), "value": value, "result": None}
    if f == "cas":
        row["value"] = (value, asked["arg2"]) if "arg2" in asked else value
        return row if answer.get("ok", output) is True else row | {"type": "fail", "error": MISMATCH}
    if f in ("put", "write", "set", "append", "add", "enqueue"):
        return row
    return row | {"result": result} | ({"value": None} if f in ("get", "read", "dequeue") else {})
