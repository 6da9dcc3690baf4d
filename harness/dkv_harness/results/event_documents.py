"""Converts an ``EventResult`` to JSON and back. Pure.

A kept run has two forms of it. ``event-rows.jsonl`` has the whole record, with rounded numbers. ``result.json`` has the
columns and the requirement's terms, unrounded. JSON has no infinity, so that is written as "never".

A field that an older version did not write gets its default.
"""

import math
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import asdict
from typing import Any

import msgspec

from dkv_harness.cluster.floods.flood import Tally
from dkv_harness.results.event_result import (
    COLUMNS,
    FAILED,
    STORED_COLUMNS,
    EventResult,
    EventWindow,
    KindCost,
    TermResult,
)
from dkv_harness.results.measurements import DEFINITIONS
from dkv_harness.results.repetitions import STALLS
from dkv_harness.results.request_log import Route

Document = dict[str, Any]
NEVER = "never"


def whole(number: int, row: EventResult, zero_s: float) -> Document:
    """Return a row as ``event-rows.jsonl`` has it, with times in seconds since ``zero_s``."""
    window = row.window
    times_s = {"from_s": window.from_s, "at_s": window.at_s, "to_s": window.to_s}
    return {
        "number": number,
        "command": window.command,
        "nodes": window.nodes,
        **_rounded({name: at_s - zero_s if at_s else None for name, at_s in times_s.items()}),
        "lengthened_s": round(window.lengthened_s, 3),
        "requests": row.requests,
        **_rounded({column.key: column.of(row) for column in COLUMNS}),
        **_rounded({"unrecovered_ms": row.unrecovered_ms}),
        "stalled": row.stalled,
        "stalls_ms": _rounded({f"{method} {name}": ms for (name, method), ms in row.stalls_ms.items() if name}),
        DEFINITIONS: row.definitions,
        "delayed_by_generator": row.held,
        "failures": dict(row.failures),
        "failed_later": row.failed_later,
        "writes": row.writes and _rounded(asdict(row.writes)),
        "reads": row.reads and _rounded(asdict(row.reads)),
        "floods": [*map(asdict, window.floods)],
        "outside": {name: whole(0, each, zero_s) for name, each in row.outside.items()},
        "error": row.error,
        "left_out": window.left_out,
        "incomplete": row.is_incomplete,
        **_of_repetitions(row, lambda each: whole(number, each, zero_s)),
    }


def short(row: EventResult) -> Document:
    """Return a row as ``result.json`` has it."""
    return {
        "command": row.command,
        **{column.key: _written(column.of(row)) for column in COLUMNS},
        "unrecovered_ms": row.unrecovered_ms,
        "failures": dict(row.failures),
        "terms": {text: {"held": term.held, "value": _written(term.value)} for text, term in row.terms.items()},
        "stalls_ms": {name: _written(ms) for name, ms in row.stalls_by_name_ms.items()},
        **_of_repetitions(row, short),
    }


def _of_repetitions(row: EventResult, document_of: Callable[[EventResult], Document]) -> Document:
    if not row.repetitions:
        return {}
    stalls_ms = row.repeated_stalls_ms
    return {
        "count": stalls_ms.count if stalls_ms else 0,
        **_rounded({f"stall_{name}_ms": of(stalls_ms) if stalls_ms else None for name, of in STALLS.items()}),
        "repetitions": [*map(document_of, row.repetitions)],
    }


def from_whole(document: Document) -> EventResult:
    """Read what ``whole`` wrote. Raises msgspec.ValidationError."""

    def route_of(text: str) -> Route:
        method, _, name = text.partition(" ")
        return name, method

    return _row(document, route_of)


def from_short(document: Document) -> EventResult:
    """Read what ``short`` wrote. Raises msgspec.ValidationError."""
    return _row(document, lambda title: (title, ""))


class _Kept(msgspec.Struct):
    """The fields of both forms, except the columns."""

    command: str
    nodes: tuple[str, ...] = ()
    from_s: float | None = None
    at_s: float | None = None
    to_s: float | None = None
    lengthened_s: float = 0
    unrecovered_ms: float | None = None
    requests: int = 0
    stalls_ms: Document = {}
    definitions: dict[str, int] = {}
    delayed_by_generator: int = 0
    failures: dict[str, int] = {}
    failed_later: int | None = None
    writes: Document | None = None
    reads: Document | None = None
    floods: tuple[Tally, ...] = ()
    outside: dict[str, Document] = {}
    error: str = ""
    left_out: str = ""
    incomplete: bool = False
    terms: dict[str, Document] = {}
    repetitions: tuple[Document, ...] = ()


def _row(document: Document, route_of: Callable[[str], Route]) -> EventResult:
    kept = msgspec.convert(document, _Kept)
    window = EventWindow(
        kept.command,
        kept.from_s or 0,
        kept.at_s or 0,
        kept.to_s,
        left_out=kept.left_out,
        nodes=kept.nodes,
        floods=kept.floods,
        lengthened_s=kept.lengthened_s,
    )
    columns = _read({column.key: document.get(column.key) for column in STORED_COLUMNS})
    values: Document = msgspec.convert(columns, dict[str, float | None])
    stalls_ms = msgspec.convert(_read(kept.stalls_ms), dict[str, float])
    return EventResult(
        window,
        **values,
        unrecovered_ms=kept.unrecovered_ms,
        requests=kept.requests,
        failures=Counter(kept.failures),
        failed_later=kept.failed_later or 0,
        writes=msgspec.convert(_read(kept.writes), KindCost) if kept.writes else None,
        reads=msgspec.convert(_read(kept.reads), KindCost) if kept.reads else None,
        stalls_ms={route_of(text): ms for text, ms in stalls_ms.items()},
        error=kept.error,
        held=kept.delayed_by_generator,
        outside={name: _row(each, route_of) for name, each in kept.outside.items()},
        is_incomplete=kept.incomplete,
        terms={text: msgspec.convert(_read(term), TermResult) for text, term in kept.terms.items()},
        definitions=_unwritten_definitions(document) | kept.definitions,
        repetitions=tuple(_row(each, route_of) for each in kept.repetitions),
    )


def _unwritten_definitions(document: Document) -> dict[str, int]:
    """Return the definitions that only a row's fields show. 0.18 changed that of the failures, and added a field."""
    lacking = {column.key: 0 for column in STORED_COLUMNS if column.key not in document}
    return lacking | ({FAILED.key: 2} if "failed_later" in document else {})


def _written(value: float | None) -> float | str | None:
    return NEVER if value == math.inf else value


def _rounded(values: Mapping[str, float | None]) -> Document:
    return {name: _written(value and round(value, 3)) for name, value in values.items()}


def _read(values: Document) -> Document:
    return {name: math.inf if value == NEVER else value for name, value in values.items()}
