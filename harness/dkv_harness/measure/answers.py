"""Reports each configuration's limit, and whether it met the requirement before and during the test's events. Pure.

The latter is only information. The verdict comes from the load tests, which evaluate most limits over a whole round.
So a configuration can fail although its latency was fine before the events. It can also pass although it missed a
limit during a short event.
"""

import math
from collections import Counter
from collections.abc import Iterable, Iterator
from statistics import median

from dkv.notation import counted
from dkv_harness.load.counters.requirement import parse_requirement
from dkv_harness.measure.figures import QUIET, UNDISTURBED, Curve, Row
from dkv_harness.results import wording
from dkv_harness.results.record import MARK, Limit


def limits(curve: Curve) -> list[str]:
    """Return a line for each configuration whose limit was searched: its throughput, and what limited that."""
    return [f"{row.variant.title}: {'; '.join(_of_limit(row, row.limit))}" for row in curve.rows if row.limit]


def _of_limit(row: Row, limit: Limit) -> Iterator[str]:
    mark = MARK if row.is_limit_affected else ""
    yield f"{limit.rate_per_s:,.0f}{mark} requests per second" if limit.rate_per_s else "no rate held"
    if (ratio := row.value("dkv_requests")) is not None:
        yield wording.dkv_requests(ratio)
    if limit.limited_by:
        yield f"limited by {limit.limited_by}"


def lines(curve: Curve) -> list[str]:
    """Return one line for each measured configuration. The list is empty if there were neither events nor a
    requirement.
    """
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
    """Return the ``--dkv-require`` limits ``terms`` as the start of a phrase.

    Return "" if the requirement has only one limit, which then needs no naming.
    """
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
    """Yield phrases about the ``--dkv-require`` limits whose outcome the results for each event do not explain.

    Those are the limits that were missed only outside the events, as in the warm-up, and the limits that cannot be
    measured for a single event.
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
    """Describe each ``--dkv-require`` limit that ``row`` missed in event ``number``, with the measured value.

    If the limit was missed in only some rounds, the text says in how many.
    """
    rounds = len(row.windows(number))
    return ", ".join(
        _value(row, number, term, held=False) + (f" in {count} of {rounds} rounds" if count < rounds else "")
        for term, count in row.missed_in(number).items()
    )


def _value(row: Row, number: int, text: str, *, held: bool) -> str:
    """Format the measured value for the limit ``text``, such as "p99 30.0 ms", in event ``number``.

    The value is a median over rounds. If ``held`` is true, it uses the rounds that met the limit, and otherwise those
    that missed it.
    """
    (term,) = parse_requirement(text)
    results = [window.terms[text] for window in row.windows(number) if text in window.terms]
    value = median(each.value for each in results if each.held is held)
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
