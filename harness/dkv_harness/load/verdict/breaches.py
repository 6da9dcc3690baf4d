"""Turns broken guarantees, such as a missed watch event, into reasons to fail a test. Injected faults do not excuse
them. Pure.
"""

from collections import Counter
from collections.abc import Iterator, Sequence

from dkv.notation import counted
from dkv_harness.load.counters.guarantees import LOSSES, VIOLATIONS, Breach
from dkv_harness.load.counters.requirement import EACH_EVENT, FAILURES, Term, counts_failures
from dkv_harness.load.verdict.verdict import Cause, Reason
from dkv_harness.results import fleet_rows
from dkv_harness.results.event_result import EventWindow


def reasons(breaches: Counter[Breach], terms: Sequence[Term], windows: Sequence[EventWindow]) -> Iterator[Reason]:
    """Yield one reason to fail the test for each (request name, failure code) in ``breaches``, the broken guarantees.

    A lost key or lock is skipped if ``--dkv-require`` (``terms``) has a limit on those failures. That limit then
    decides instead.
    """
    counts = Counter[tuple[str, str]]()
    first: dict[tuple[str, str], int] = {}
    for breach in sorted(breaches, key=lambda each: each.due_s):
        number = _event_at(breach.due_s, windows)
        if breach.code in VIOLATIONS or not _is_counted(breach, number, terms):
            counts[breach.name, breach.code] += breaches[breach]
            first.setdefault((breach.name, breach.code), number)
    for (name, code), count in counts.items():
        where = f", first in event {first[name, code]}" if first[name, code] else ""
        detail = f"{(VIOLATIONS | LOSSES)[code]}: {name} failed {counted(count, 'time')} with {code}{where}"
        if code in LOSSES:
            detail += f"; {name}.failures<={count} in --dkv-require would allow that"
        yield Reason(Cause.GUARANTEE, detail)


def _event_at(at_s: float, windows: Sequence[EventWindow]) -> int:
    """Return the number of the event whose window has this time, or 0."""
    found = (each.number_at(place) for place, each in enumerate(windows) if each.from_s <= at_s < (each.to_s or 0))
    return next(found, 0)


def _is_counted(loss: Breach, number: int, terms: Sequence[Term]) -> bool:
    if counts_failures(terms, (loss.name, fleet_rows.METHOD)):
        return True
    return bool(number) and any(term.measure == FAILURES and term.event in (EACH_EVENT, number) for term in terms)
