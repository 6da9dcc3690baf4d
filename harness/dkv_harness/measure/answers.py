"""Reports for each configuration whether the requirement held before the events, and in which events it did not. Pure.

This does not change the verdict, which comes from the load tests. They evaluate most terms over a whole round. So a
configuration can fail although its latency before the events is fine, and pass although a term was missed in a short
event.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator
from statistics import median

from dkv.notation import counted
from dkv_harness.load.counters.requirement import parse_requirement
from dkv_harness.measure.figures import QUIET, UNDISTURBED, Curve, Row
from dkv_harness.results import wording
from dkv_harness.results.record import MARK


def lines(curve: Curve) -> list[str]:
    """Return a line for each row. There are none unless the rounds had events or a requirement."""
    if not curve.events and not requirement(curve):
        return []
    return [f"{row.variant.title}: {'; '.join(_clauses(curve, row))}" for row in curve.rows]


def requirement(curve: Curve) -> str:
    """Return the requirement terms that were checked in the measurement rounds, separated by commas, or ""."""
    return ", ".join(dict.fromkeys(term for row in curve.rows for term in _terms(row)))


def _terms(row: Row) -> list[str]:
    return [*dict.fromkeys(term for run in row.rounds for term in run.terms)]


def _missed_in_rounds(row: Row) -> Counter[str]:
    return Counter(term for run in row.rounds for term, held in run.terms.items() if not held)


def _subject(row: Row, terms: Iterable[str]) -> str:
    """Name these terms, unless the requirement has only one."""
    return f"{', '.join(terms)} " if len(_terms(row)) > 1 else ""


def _clauses(curve: Curve, row: Row) -> Iterator[str]:
    if not row.rounds:
        yield "not measured"
    elif not curve.events:
        yield from _without_events(row)
    elif _terms(row):
        yield _undisturbed(row)
        yield from _in_events(curve, row)
        yield from _outside_windows(curve, row)
    else:
        yield _undisturbed(row)
        worst = curve.worst_event(row)
        yield f"highest p99 {_p99(row, worst)}, in {_event(curve, worst)}"
    yield from _verdict(curve, row)


def _verdict(curve: Curve, row: Row) -> Iterator[str]:
    if row.failures:
        yield "FAILED for another reason" if _terms(row) and not _missed_in_rounds(row) else "FAILED"
    elif row.rounds and not curve.is_complete:
        yield f"interrupted after {counted(len(row.rounds), 'round')}"
    elif any(row.missed_in(number) for number in (QUIET, *curve.events)):
        yield "passed over whole rounds"
    elif _terms(row):
        yield "passed"


def _without_events(row: Row) -> Iterator[str]:
    missed = _missed_in_rounds(row)
    for term, count in missed.items():
        yield f"{_subject(row, [term])}missed in {count} of {counted(len(row.rounds), 'round')}"
    if _terms(row) and not missed:
        yield "held"


def _undisturbed(row: Row) -> str:
    if row.missed_in(QUIET):
        return f"missed {UNDISTURBED} ({_misses(row, QUIET)})"
    if terms := _measured(row, QUIET):
        return f"held {UNDISTURBED} ({', '.join(_value(row, QUIET, term, held=True) for term in terms)})"
    return f"{UNDISTURBED} p99 {_p99(row, QUIET)}"


def _in_events(curve: Curve, row: Row) -> list[str]:
    """Return a phrase for each event in which a term was missed, or which was not measured.

    If there is no such event, return the single phrase "held in each event".
    """
    clauses = []
    for number in curve.events:
        if row.missed_in(number):
            clauses.append(f"missed in {_event(curve, number)} ({_misses(row, number)})")
        elif row.event_spread(number, "stall_ms") is None:
            clauses.append(f"{_event(curve, number)} was not measured")
    if not clauses and any(_measured(row, number) for number in curve.events):
        return ["held in each event"]
    return clauses


def _outside_windows(curve: Curve, row: Row) -> Iterator[str]:
    """Yield phrases on the terms whose results the event windows do not show.

    Those are the terms that were missed only elsewhere, as in the warm-up, and the terms that cannot be measured per
    window.
    """
    numbers = (QUIET, *curve.events)
    located = {term for number in numbers for term in row.missed_in(number)}
    measured = {term for number in numbers for term in _measured(row, number)}
    elsewhere = [term for term in _missed_in_rounds(row) if term not in located]
    if elsewhere:
        yield f"{_subject(row, elsewhere)}missed over whole rounds"
    if unmeasured := [term for term in _terms(row) if term not in measured and term not in elsewhere]:
        yield f"{_subject(row, unmeasured)}not judged by event"


def _event(curve: Curve, number: int) -> str:
    return f"event {number}, {curve.events[number]}"


def _measured(row: Row, number: int) -> list[str]:
    return [*dict.fromkeys(term for window in row.windows(number) for term in window.terms)]


def _misses(row: Row, number: int) -> str:
    """Describe each term that was missed in window ``number``: its value, and in how many rounds unless it
    was in all.
    """
    rounds = len(row.windows(number))
    return ", ".join(
        _value(row, number, term, held=False) + (f" in {count} of {rounds} rounds" if count < rounds else "")
        for term, count in row.missed_in(number).items()
    )


def _value(row: Row, number: int, text: str, *, held: bool) -> str:
    """Format a term's measure and its median value in window ``number``, such as "p99 30.0 ms".

    The median is over the rounds in which the term held if ``held`` is true, and otherwise over those in which it was
    missed.
    """
    (term,) = parse_requirement(text)
    results = [window.terms[text] for window in row.windows(number) if text in window.terms]
    value = median(math.inf if each.value == "never" else each.value for each in results if each.held is held)
    if math.isinf(value):
        shown = "endless"
    elif term.limit_ms:
        shown = wording.duration(value * term.limit_ms / term.limit)
    else:
        shown = f"{round(value, 2):,g}{term.unit}"
    name = f"{term.name}.{term.measure}" if term.name else term.measure
    return f"{name} {shown}{_mark(row)}"


def _p99(row: Row, number: int) -> str:
    values = row.event_spread(number, "p99_ms")
    return wording.duration(values.median) + _mark(row) if values else "unknown"


def _mark(row: Row) -> str:
    return MARK if row.is_affected("stall_ms") else ""
