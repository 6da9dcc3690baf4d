"""Says for each configuration whether the requirement held undisturbed, and in which events it missed. Pure.

The verdict stays that of the load tests, which judge most terms over a whole round. So a configuration can fail
although its undisturbed latency is fine, and pass although a short event missed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from dkv.notation import counted
from dkv_harness.measure.figures import QUIET, UNDISTURBED, Curve, Row
from dkv_harness.results import wording
from dkv_harness.results.record import MARK


def lines(curve: Curve) -> list[str]:
    """Return a line for each row. There are none unless the rounds had events or a requirement."""
    if not curve.events and not any(_terms(row) for row in curve.rows):
        return []
    return [f"{row.variant.title}: {'; '.join(_clauses(curve, row))}" for row in curve.rows]


def requirement(curve: Curve) -> str:
    """Return what the rounds required, or "". The lines name a term only if there are several."""
    return ", ".join(dict.fromkeys(term for row in curve.rows for term in _terms(row)))


def _subject(row: Row, terms: Iterable[str]) -> str:
    return f"{', '.join(terms)} " if len(_terms(row)) > 1 else ""


def _terms(row: Row) -> list[str]:
    return [*dict.fromkeys(term for run in row.rounds for term in run.terms)]


def _clauses(curve: Curve, row: Row) -> Iterator[str]:
    if not row.rounds:
        yield "not measured"
    elif not curve.events:
        yield from _without_events(row)
    elif _terms(row):
        yield _undisturbed(row)
        yield from _in_events(curve, row)
    else:
        yield _undisturbed(row)
        worst = curve.worst_event(row)
        yield f"highest p99 {_p99(row, worst)}, in {_event(curve, worst)}"
    if row.failures:
        yield "FAILED"
    elif any(row.missed_in(number) for number in (QUIET, *curve.events)):
        yield "passed over whole rounds"
    elif _terms(row):
        yield "passed"


def _without_events(row: Row) -> Iterator[str]:
    missed = Counter(term for run in row.rounds for term, held in run.terms.items() if not held)
    for term, count in missed.items():
        yield f"{_subject(row, [term])}missed in {count} of {counted(len(row.rounds), 'round')}"
    if _terms(row) and not missed:
        yield "held"


def _undisturbed(row: Row) -> str:
    if missed := row.missed_in(QUIET):
        return f"{_subject(row, missed)}missed {UNDISTURBED} ({_details(row, QUIET)})"
    if any(window.terms for window in row.windows(QUIET)):
        return f"held {UNDISTURBED} ({_details(row, QUIET)})"
    return f"{UNDISTURBED} p99 {_p99(row, QUIET)}"


def _in_events(curve: Curve, row: Row) -> Iterator[str]:
    """Yield a clause for each event that missed or was not measured, and for each term that no event can judge."""
    judged: set[str] = set()
    clauses = []
    for number in curve.events:
        judged.update(term for window in row.windows(number) for term in window.terms)
        if missed := row.missed_in(number):
            clauses.append(f"{_subject(row, missed)}missed in {_event(curve, number)} ({_details(row, number)})")
        elif row.event_spread(number, "stall_ms") is None:
            clauses.append(f"{_event(curve, number)} was not measured")
    if judged and not clauses:
        yield "held in each event"
    yield from clauses
    if unjudged := [term for term in _terms(row) if term not in judged]:
        yield f"{_subject(row, unjudged)}not judged by event"


def _event(curve: Curve, number: int) -> str:
    return f"event {number}, {curve.events[number]}"


def _details(row: Row, number: int) -> str:
    """Return a window's median p99, and in how many rounds it missed a term unless in all or none."""
    windows = row.windows(number)
    missed = sum(not all(window.terms.values()) for window in windows)
    p99 = f"p99 {_p99(row, number)}"
    return f"in {missed} of {len(windows)} rounds; median {p99}" if 0 < missed < len(windows) else p99


def _p99(row: Row, number: int) -> str:
    values = row.event_spread(number, "p99_ms")
    if values is None:
        return "unknown"
    return wording.duration(values.median) + (MARK if row.is_affected("stall_ms") else "")
