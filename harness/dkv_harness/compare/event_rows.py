"""Compares what each event, such as ``kill leader``, cost in two runs. Pure."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import product
from statistics import median

from dkv_harness.bench.events.tables import KINDS, EventTable, tables_of
from dkv_harness.compare.rows import (
    ComparedRow,
    RowKind,
    of_failures,
)
from dkv_harness.results import stalls_by_name, whole_runs
from dkv_harness.results.changes import (
    EVENT_FACTOR,
    Change,
)
from dkv_harness.results.event_result import COLUMNS, FAILED, RECOVERY, STALL, Column, EventResult
from dkv_harness.results.recording import Recording

QUIET_MARGIN_MS = 10.0
"""The minimum difference that counts in the median latency of the *quiet window*, the time before the first event.

The margin is wide, because that window lasts only a few seconds.
"""
TAIL = "stall_tail_ms"
TAIL_MARGIN_MS = 750.0
"""The least difference between the tails of two stalls that counts. An election that must be repeated adds less."""
TAIL_REPETITIONS_MIN = 4
"""With fewer repetitions, the second longest stall is no longer than the median."""


Place = tuple[EventTable, int]
"""Identifies one event of a run, such as ``kill leader``: the table of its results, and its number in that table."""


def of_events(a: Recording, b: Recording) -> Iterator[ComparedRow]:
    """Yield the comparison's rows for each event, such as ``kill leader``, that both runs have.

    A run may contain several lists of events. If each run has only one list, the two lists are compared even if they
    differ. Otherwise a list is compared only with an identical list in the other run.
    """
    pairs = list(product(tables_of(a.events), tables_of(b.events)))
    if len(pairs) > 1:
        pairs = [(one, other) for one, other in pairs if one.listed == other.listed]
    loads = [{sample.cell for sample in run.samples if sample.generator == "locust"} for run in (a, b)]
    for one, other in pairs:
        are_alike = loads[0] == loads[1] and one.listed.conditions == other.listed.conditions
        for system in [system for system in one.systems if system in other.systems]:
            before = one.numbers(system)
            after = other.numbers(system)
            if loads[0] and are_alike:
                yield from _quiet_writes(system, one, other)
            for name in [name for name in before if name in after]:
                places = (one, before[name]), (other, after[name])
                yield from _event(system, *places, are_alike)


def of_stalls_by_name(a: Recording, b: Recording) -> Iterator[ComparedRow]:
    """Yield rows that compare two load tests: how long the requests of each name stalled during each event.

    Events, such as ``kill leader``, are paired by their position in the tests' lists of events.
    """
    if not (a.results and b.results):
        return
    for number, (before, after) in enumerate(zip(a.results[0].events, b.results[0].events, strict=False), 1):
        stalls_ms = before.stalls_by_name_ms, after.stalls_by_name_ms
        for name in stalls_by_name.shown_names(stalls_ms) if before.command == after.command else ():
            a_ms = stalls_by_name.stall_ms(stalls_ms[0], name, has_fleet=a.results[0].has_fleet)
            b_ms = stalls_by_name.stall_ms(stalls_ms[1], name, has_fleet=b.results[0].has_fleet)
            if a_ms is not None and b_ms is not None:
                what = f"event {number}, {before.command}: {name}"
                yield ComparedRow(
                    kind=RowKind.EVENT,
                    column=STALL.key,
                    what=what,
                    system="",
                    unit="ms stall",
                    a=a_ms,
                    b=b_ms,
                    verdict=Change.SHOWN,
                    name=name,
                )


def _quiet_writes(system: str, a: EventTable, b: EventTable) -> Iterator[ComparedRow]:
    """Yield the row that compares the median write latency before a load test's first event, such as ``kill leader``.

    This row reveals slower disk flushes. In the overall latency, reads and the events would hide them.
    """
    before, after = (table.median(0, system, "p50_ms", "writes") for table in (a, b))
    if before and after:
        change = Change.SLOWER if after > before else Change.FASTER
        verdict = change if whole_runs.differ(before, after, QUIET_MARGIN_MS) else Change.SAME
        yield ComparedRow(
            kind=RowKind.QUIET,
            what="quiet window, writes",
            system=system,
            unit="ms p50",
            a=before,
            b=after,
            verdict=verdict,
        )


def _event(system: str, a: Place, b: Place, are_alike: bool) -> Iterator[ComparedRow]:
    """Yield the rows that compare one event in two runs: one for each compared column, the tail, and the failures.

    A quantity that is 0 in both runs gets no row. If a run has not measured the event, or the runs' conditions differ
    (``are_alike`` is false), there is only one row, without a verdict.
    """
    what = f"event {a[1]}, {a[0].commands[a[1]]}"
    stall = _of_column(STALL, what, system, a, b)
    if not are_alike or stall.verdict is Change.FEW:
        yield replace(stall, verdict=Change.FEW)
        return
    tails = [*_of_tails(stall, a, b)]
    if stall.verdict is Change.SAME and any(tail.verdict is not Change.SAME for tail in tails):
        stall = replace(stall, verdict=Change.SHOWN)  # "No difference" would contradict the next row.
    others = (_of_column(column, what, system, a, b) for column in COLUMNS if column.compared and column is not STALL)
    yield from (row for row in (stall, *tails, *others) if row.a or row.b or row.verdict is Change.FEW)
    alike = _with_same_definition(FAILED, system, a, b)
    in_a, in_b = (table.failures(number, system) for table, number in (alike or a, b))
    for row in of_failures(RowKind.EVENT, what, system, in_a, in_b):
        verdict = row.verdict if alike else Change.REDEFINED
        yield replace(row, column=FAILED.key, verdict=verdict, definition=_definition(FAILED, system, b))


def _of_column(column: Column, what: str, system: str, a: Place, b: Place) -> ComparedRow:
    assert column.compared, f"{column.key} is not compared"
    alike = _with_same_definition(column, system, a, b)
    before, after = (table.median(number, system, column.key) for table, number in (alike or a, b))
    if alike is None:
        verdict = Change.REDEFINED
    elif before is None or after is None:
        verdict = Change.FEW
    elif column is RECOVERY and _is_recovery_chance(system, alike, b):
        verdict = Change.SAME
    else:
        verdict = _verdict(before, after, column.compared.margin)
    return ComparedRow(
        kind=RowKind.EVENT,
        column=column.key,
        what=what,
        system=system,
        unit=column.compared.unit,
        a=before or 0,
        b=after or 0,
        verdict=verdict,
        definition=_definition(column, system, b),
    )


def _of_tails(stall: ComparedRow, a: Place, b: Place) -> Iterator[ComparedRow]:
    """Yield the row of a repeated event's long stalls, which its median does not show."""
    alike = _with_same_definition(STALL, stall.system, a, b)
    before, after = (_tails_ms(table.costs(number, stall.system)) for table, number in (alike or a, b))
    if before and after:
        row = replace(stall, column=TAIL, unit="ms tail stall", a=median(before), b=median(after))
        yield replace(row, verdict=_verdict(row.a, row.b, TAIL_MARGIN_MS) if alike else Change.REDEFINED)


def _tails_ms(rounds: Sequence[EventResult]) -> list[float]:
    """Return each round's p90 of the stall, but at most its second longest. One long stall may be chance."""
    spreads = filter(None, (each.repeated_stalls_ms for each in rounds))
    return [min(each.percentile(0.9), each.values[-2]) for each in spreads if each.count >= TAIL_REPETITIONS_MIN]


def _verdict(before: float, after: float, margin: float) -> Change:
    less = min(before, after)
    if max(before, after) <= max(EVENT_FACTOR * less, less + margin):
        return Change.SAME
    return Change.SLOWER if after > before else Change.FASTER


def _with_same_definition(column: Column, system: str, a: Place, b: Place) -> Place | None:
    """Return ``a`` with only the rounds that define a column as ``b`` does, or None if there are none.

    The rounds of a history's baseline are its tests, which may be of several versions.
    """
    table, number = a
    definition = _definition(column, system, b)
    own = (row for row in table.rows if (row.system, row.number) == (system, number))
    rows = [row for row in own if row.cost.definition_of(column) == definition]
    return (replace(table, rows=rows), number) if rows else None


def _definition(column: Column, system: str, place: Place) -> tuple[int, ...]:
    table, number = place
    return max((cost.definition_of(column) for cost in table.costs(number, system)), default=())


def _is_recovery_chance(system: str, a: Place, b: Place) -> bool:
    """Whether a difference between two runs' recovery times after an event is probably due to chance.

    That is assumed if either run has only one round, and the median latencies during the event agree. Recovery is
    measured against the run's own p99 latency before the first event, so it takes longer if that p99 happened to be
    low.
    """
    if all(len(table.costs(number, system)) > 1 for table, number in (a, b)):
        return False
    medians = ([table.median(number, system, "p50_ms", kind) or 0 for table, number in (a, b)] for kind in KINDS)
    return not any(whole_runs.differ(*both) for both in medians)
