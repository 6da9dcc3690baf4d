"""Compares what each event, such as ``kill leader``, cost in two runs. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import product

from dkv_harness.bench.events.tables import KINDS, EventTable, tables_of
from dkv_harness.compare.rows import (
    ComparedRow,
    RowKind,
    is_redefined,
    of_failures,
)
from dkv_harness.results import stalls_by_name, whole_runs
from dkv_harness.results.changes import (
    EVENT_FACTOR,
    Change,
)
from dkv_harness.results.event_result import COLUMNS, FAILED, RECOVERY, STALL, WINDOW_END
from dkv_harness.results.recording import Recording
from dkv_harness.results.whole_runs import Failures

CLOSE_RECOVERY_DEFINITIONS = {3, 4}
"""The two versions of the definition of recovery time that dkv 0.15 and 0.16 use.

Runs with different definitions normally make a comparison undecided. For this pair, only the recovery times are
ignored, so a run of 0.15 remains a valid baseline for all other results.
"""
QUIET_MARGIN_MS = 10.0
"""The minimum difference that counts in the median latency of the *quiet window*, the time before the first event.

The margin is wide, because that window lasts only a few seconds.
"""
LENGTHENED_S_MIN = 1.0
"""Rows of one event differ by this much anyway, because its command does not always take the same time."""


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
                rows = _event(system, *places, are_alike)
                if are_alike and _is_lengthened(system, *places):
                    rows = (replace(row, verdict=Change.LENGTHENED) for row in rows)
                yield from rows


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


def have_close_recovery_definitions(a: Recording, b: Recording) -> bool:
    return {row.cost.definitions.get(RECOVERY.key, 1) for row in a.events + b.events} == CLOSE_RECOVERY_DEFINITIONS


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
    """Yield the rows that compare one event in two runs: one for each compared column, and one for failures.

    A quantity that is 0 in both runs gets no row. If a run lacks a quantity, or the runs' conditions differ
    (``are_alike`` is false), that quantity's row has no verdict and no further rows follow.
    """
    what = f"event {a[1]}, {a[0].commands[a[1]]}"
    for figure, (unit, margin) in {each.key: each.compared for each in COLUMNS if each.compared}.items():
        before, after = (table.median(number, system, figure) for table, number in (a, b))
        if before is None or after is None or not are_alike:
            yield ComparedRow(
                kind=RowKind.EVENT,
                column=figure,
                what=what,
                system=system,
                unit=unit,
                a=before or 0,
                b=after or 0,
                verdict=Change.FEW,
            )
            return
        less = min(before, after)
        verdict = Change.SAME
        if is_redefined(figure, [cost.definitions for table, number in (a, b) for cost in table.costs(number, system)]):
            verdict = Change.REDEFINED
        elif max(before, after) > max(EVENT_FACTOR * less, less + margin) and not _is_chance(figure, system, a, b):
            verdict = Change.SLOWER if after > before else Change.FASTER
        if before or after:
            yield ComparedRow(
                kind=RowKind.EVENT,
                column=figure,
                what=what,
                system=system,
                unit=unit,
                a=before,
                b=after,
                verdict=verdict,
            )
    in_a, in_b = (table.failures(number, system) for table, number in (a, b))
    for row in of_failures(RowKind.EVENT, what, system, in_a, in_b):
        more, fewer = (b, a) if row.verdict is Change.SLOWER else (a, b)
        is_unjudged = row.verdict is not Change.SAME and _is_due_to_late_failures(system, more, fewer)
        yield replace(row, column=FAILED.key, verdict=Change.REDEFINED if is_unjudged else row.verdict)


def is_recounted(row: ComparedRow) -> bool:
    """Whether a row of two runs with the same settings is not judged because 0.17 counted late failures elsewhere."""
    return row.column == FAILED.key and row.verdict is Change.REDEFINED


def _is_due_to_late_failures(system: str, more: Place, fewer: Place) -> bool:
    """Whether one run is of 0.17 or older, and counting in its way may remove the difference in an event's failures.

    A run does not record in which later event a request failed, so all late failures of earlier rows are assumed to be
    in this one.
    """
    if all(cost.failed_later is not None for table, number in (more, fewer) for cost in table.costs(number, system)):
        return False
    high, low = (table.failures(number, system) for table, number in (more, fewer))
    earlier = [cost for number in range(more[1]) for cost in more[0].costs(number, system)]
    arrived = min(high.failed, sum(row.failed_later or 0 for cost in earlier for row in (cost, *cost.outside.values())))
    left = sum(cost.failed_later or 0 for cost in fewer[0].costs(fewer[1], system))
    return not Failures(high.failed - arrived, high.ended - arrived).exceed(
        Failures(low.failed + left, low.ended + left)
    )


def _is_lengthened(system: str, a: Place, b: Place) -> bool:
    """Whether a run of 0.17 or later has time in this event's row that an older run would have in its row ``rest``."""
    costs = [cost for table, number in (a, b) for cost in table.costs(number, system)]
    return is_redefined(WINDOW_END, [cost.definitions for cost in costs]) and any(
        cost.window.lengthened_s >= LENGTHENED_S_MIN for cost in costs
    )


def _is_chance(figure: str, system: str, a: Place, b: Place) -> bool:
    """Whether a difference between two runs' recovery times after an event is probably due to chance.

    That is assumed if either run has only one round, and the median latencies during the event agree. Recovery is
    measured against the run's own p99 latency before the first event, so it takes longer if that p99 happened to be
    low.
    """
    if figure != RECOVERY.key or all(len(table.costs(number, system)) > 1 for table, number in (a, b)):
        return False
    medians = ([table.median(number, system, "p50_ms", kind) or 0 for table, number in (a, b)] for kind in KINDS)
    return not any(whole_runs.differ(*both) for both in medians)
