"""Formats the table of events and the notes below it, for the terminal and for pages. Pure."""

import textwrap
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from dkv.notation import counted
from dkv_harness.results import repetitions, wording
from dkv_harness.results.event_result import (
    COLUMNS,
    FAILED,
    RECOVERY,
    REST,
    STALL,
    WARM_UP,
    Column,
    EventResult,
    EventWindow,
    numbered,
)
from dkv_harness.results.window_counts import HELD_SHARE_MAX, SLOW_S
from dkv_harness.runtime.terminal import clean, table

LATE_S = 0.05
"""If an event with a fixed time starts more than this late, a note below the table of events says so."""
COLUMNS_MAX = 120
"""The width of a row in a terminal."""
TITLE_MAX = 32
"""The maximum length of a row's title. A longer title is truncated, and given in full in a note below the table."""
HEAD_LINES = 2
LONGEST_STALL = "longest stall"
LEGEND = f"stall: longest wait; slow: failed or over {SLOW_S * 1e3:g} ms; recovery: time until latency is normal again"
REPEATED_LEGEND = (
    "stall: longest wait; recovery: time until latency is normal again; failures are sums, other columns medians"
)


class Field(NamedTuple):
    """One column as the table shows it. ``head`` and ``text`` are for the terminal, and the others for pages."""

    head: tuple[str, str]
    title: str
    text: Callable[[EventResult], str]
    page_text: Callable[[EventResult], str] | None = None
    """Replaces ``text`` on a page, which has more space."""
    column: Column | None = None


def fields_of(rows: Sequence[EventResult], zero_s: float) -> list[Field]:
    """Return what the table shows after each row's number and title. Times count from ``zero_s``.

    If events were repeated, the distribution of the stall takes the place of the columns by writes and reads.
    """
    if any(row.repetitions for row in rows):
        count = Field(("", "count"), "count", _count)
        ungrouped = (_field(column, column.head) for column in COLUMNS if column.head and not column.head[0])
        return [count, *map(_stall_field, repetitions.STALLS), *ungrouped]
    at = Field(("", "at"), "at", lambda row: f"{row.window.at_s - zero_s:.1f} s" if row.window.at_s else "")
    stalled = Field(("longest", "stall"), LONGEST_STALL, lambda row: row.stalled)
    return [at, *(_field(column, column.head) for column in COLUMNS if column.head), stalled]


def _count(row: EventResult) -> str:
    stalls_ms = row.repeated_stalls_ms
    return str(stalls_ms.count if stalls_ms else 0) if row.repetitions else ""


def _stall_field(name: str) -> Field:
    def text(row: EventResult) -> str:
        stalls_ms = row.repeated_stalls_ms
        if not row.repetitions and name != "max":  # One window has only its longest stall.
            return ""
        return STALL.text(repetitions.STALLS[name](stalls_ms) if stalls_ms else None)

    return Field(("stall", name), f"stall {name}", text, column=STALL)


def legend(rows: Sequence[EventResult]) -> str:
    return REPEATED_LEGEND if any(row.repetitions for row in rows) else LEGEND


def _field(column: Column, head: tuple[str, str]) -> Field:
    if column is FAILED:
        return Field(head, column.title, lambda row: f"{row.failed:,}" if row.requests else "", _codes_or_zero, column)
    if column is RECOVERY:
        return Field(head, column.title, _recovery, column=column)
    return Field(head, column.title, lambda row: column.text(column.of(row)), column=column)


def _recovery(row: EventResult) -> str:
    return RECOVERY.text(row.recovery_ms) if row.unrecovered_ms is None else f"> {RECOVERY.text(row.unrecovered_ms)}"


def progress(windows: Sequence[EventWindow], number: int, zero_s: float) -> str:
    """Return the line that is printed when the command of event ``number`` has ended."""
    window = windows[number]
    took_s = window.done_s - window.at_s
    what = window.error or window.title + (f", done after {took_s:.1f} s" if took_s >= 0.1 else "")
    return f"event {number} of {windows[-1].number_at(len(windows) - 1)} at {window.at_s - zero_s:.1f} s: {what}"


def lines(rows: Sequence[EventResult], zero_s: float = 0.0) -> Iterator[str]:
    """Yield the lines of the table, followed by its legend and the ``remarks``. Times count from ``zero_s``."""
    yield from grid(rows, zero_s)
    yield LEGEND
    yield from wrapped([*cut_off(rows), *remarks(rows)])


def grid(rows: Sequence[EventResult], zero_s: float) -> list[str]:
    """Return the table's text lines: the headings, and one line for each row.

    The last column, which names the request with the longest stall, is omitted if the requests have no names.
    """
    has_names = any(row.stalled for row in rows)
    fields = [field for field in fields_of(rows, zero_s) if has_names or field.title != LONGEST_STALL]
    groups = pairwise(["", *(field.head[0] for field in fields)])
    shown = [
        ["", "", *("" if group == before else group for before, group in groups)],
        ["", "event", *(field.head[1] for field in fields)],
    ]
    for number, row in numbered(rows):
        title = wording.truncated(row.window.title, TITLE_MAX)
        shown.append([str(number or ""), title, *(clean(field.text(row)) for field in fields)])
    return [wording.truncated(line, COLUMNS_MAX) for line in table(shown)]


def cut_off(rows: Sequence[EventResult]) -> Iterator[str]:
    """Yield a note for each detail that does not fit in the table: a long title, or the error codes of failures."""
    for number, row in numbered(rows):
        if len(row.window.title) > TITLE_MAX:
            yield f"event {number} is {row.window.title}"
        if row.failures:
            yield f"failures in {_called(number, row)}: {_codes(row)}"


def wrapped(sentences: Iterable[str]) -> Iterator[str]:
    """Wrap the sentences to the width of a terminal, and yield the resulting lines."""
    for sentence in sentences:
        yield from textwrap.wrap(clean(sentence), COLUMNS_MAX, subsequent_indent="  ")


def _codes(row: EventResult) -> str:
    return ", ".join(f"{count:,} {code}" for code, count in row.failures.most_common())


def remarks(rows: Sequence[EventResult]) -> Iterator[str]:
    """Yield the notes and warnings that are printed below the table of events."""
    yield from event_remarks(rows)
    yield from generator_remarks(rows)
    yield from (f"WARNING: {warning}" for warning in generator_warnings(rows))


def interruption(numbers: Sequence[int]) -> str:
    """Say that the next event interrupted the recovery from the events with these numbers."""
    events = "events" if numbers[1:] else "event"
    return f"the next event came before the recovery from {events} {', '.join(map(str, numbers))}"


def event_remarks(rows: Sequence[EventResult]) -> Iterator[str]:
    """Yield a note for each event that was skipped, came late, had warnings or a flood, or whose row is incomplete.

    One note names all events whose recovery the next event interrupted.
    """
    if interrupted := {row.window.number_at(place) for place, row in enumerate(rows) if row.is_interrupted}:
        yield interruption(sorted(interrupted))
    for number, row in numbered(rows):
        window = row.window
        if window.left_out:
            if window.repetition <= 1:
                yield f"event {window.number_at(number)}, {row.command}, is left out: {window.left_out}"
        elif window.due_s and window.at_s - window.due_s > LATE_S:
            yield f"{window.name_at(number)} started {wording.duration((window.at_s - window.due_s) * 1000.0)} late"
        if row.failed_later:
            requests = counted(row.failed_later, "request")
            yield f"{requests} from {_called(number, row)} failed only later, and a later row has those failures"
        if row.is_incomplete:
            yield f"the row of {_called(number, row)} lacks requests: they, or the event, were reported minutes late"
        yield from (f"{window.name_at(number)}: {remark}" for remark in (*window.warnings, *window.floods))


def event_warnings(rows: Sequence[EventResult]) -> Iterator[str]:
    """Yield the warnings among the ``event_remarks``, such as on a fault that met no traffic."""
    warned = [(place, row.window, text) for place, row in enumerate(rows) for text in row.window.warnings]
    yield from (f"{name}: {text.removeprefix('WARNING: ')}" for name, text in once_per_event(warned))


def once_per_event(findings: Iterable[tuple[int, EventWindow, str]]) -> Iterator[tuple[str, str]]:
    """Yield the event's name and the text of each finding, which is (place of the window, window, text).

    Of a repeated event, only the findings of one repetition are yielded, and the name counts the others.
    """
    by_number = defaultdict[int, dict[str, list[str]]](dict)
    for place, window, text in findings:
        by_number[window.number_at(place)].setdefault(window.name_at(place), []).append(text)
    for number, by_name in by_number.items():
        name, texts = next(iter(by_name.items()))
        if len(by_name) > 1:
            name = f"event {number} in {len(by_name)} repetitions"
        yield from ((name, text) for text in texts)


def generator_remarks(rows: Sequence[EventResult]) -> Iterator[str]:
    """Yield a note if the load generator itself delayed some requests, and those delays could be excluded from every
    row.
    """
    excused, overloaded = _generator_delays(rows)
    if excused and not overloaded:
        requests = counted(excused, "request")
        yield f"the load generator itself delayed {requests}; that delay is excluded from the table of events only"


def generator_warnings(rows: Sequence[EventResult]) -> Iterator[str]:
    """Yield a sentence if some rows contain the load generator's delays."""
    excused, overloaded = _generator_delays(rows)
    if overloaded:
        others = "; the other rows exclude it" if excused else ""
        where = ", ".join(overloaded)
        yield f"the load generator delayed most requests in {where}, whose results include that delay{others}"


def _generator_delays(rows: Sequence[EventResult]) -> tuple[int, list[str]]:
    """Summarise the delays that the load generator itself caused, as (number of requests, names of rows).

    The number counts the requests whose delay was excluded from the table of events. The names are those of the rows in
    which so many requests were delayed that their delays could not be excluded.
    """
    excused = 0
    overloaded = []
    for number, row in numbered(rows):
        if row.held > HELD_SHARE_MAX * row.requests:
            overloaded.append((number, row))
        else:
            excused += row.held
    names = [_called(number, row) for number, row in overloaded if not number]
    of_events = once_per_event((number, row.window, "") for number, row in overloaded if number)
    return excused, [*names, *(name for name, _ in of_events)]


def _called(number: int, row: EventResult) -> str:
    if row.command in (WARM_UP, REST):
        return f"the {row.command}"
    return row.window.name_at(number) if number else "the quiet window"


def _codes_or_zero(row: EventResult) -> str:
    return _codes(row) or ("0" if row.requests or row.is_unfinished else "")
