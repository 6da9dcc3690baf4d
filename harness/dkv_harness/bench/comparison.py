"""Finds what became faster or slower between two benchmark runs A and B, for ``dkv-harness compare``. Pure.

The machine's speed may have changed between the runs. So if both runs also measured a peer (another system, such as
etcd), dkv is judged by its ratio to that peer, and otherwise by its absolute result. Peers are shown as a measure of
the machine, and never count as a regression.

Closed loops are judged by their rate, open loops by their p99, and figures (single measurements) by their values.
Failures and Locust load tests are judged over all their requests together; see ``whole_runs``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import product
from random import Random
from typing import Any

import msgspec

from dkv.errors import CompareExit
from dkv.notation import counted
from dkv_harness.bench import machine, whole_runs
from dkv_harness.bench.events.tables import KINDS, EventTable, tables_of
from dkv_harness.bench.summary import figure_label
from dkv_harness.bench.whole_runs import Failures
from dkv_harness.measures import statistics, wording
from dkv_harness.measures.measurements import DEFINITIONS, HIGHEST_RATE, LIMIT_GAP, Cell, Figure, Loop, Sample
from dkv_harness.measures.recording import Recording
from dkv_harness.measures.statistics import ROUNDS_MIN, FigureKey, Interval, of_ratio_of_medians, spread
from dkv_harness.measures.wording import OURS
from dkv_harness.runtime.terminal import clean, table

MATTERS = 0.05
"""The smallest relative difference that is reported, however certain: two runs of one program differ by this much."""
FAILOVER = "failover"
EVENT = "event "
"""FAILOVER is the prefix of the failover figures' names, and EVENT is the prefix of the labels of events' rows."""
EVENT_FACTOR = 2.0
EVENT_FIGURES = {
    "stall_ms": ("ms stall", 250.0),
    "slow_per_cent": ("% slow", 10.0),
    "recovery_ms": ("ms to recover", 2_000.0),
}
"""Maps each compared result of an event, such as ``kill leader``, to its unit and its margin.

An event happens once per round, so there is no confidence interval. Two values differ if one is more than EVENT_FACTOR
times the other and also exceeds it by the margin. The factor is 2 because election timeouts are drawn from T to 2T. The
margins allow for a busy machine, which adds 0.1 s to a stall and makes a few per cent of the requests slow. One such
hiccup anywhere in an event's window postpones its recovery, so that margin is half of a usual window.
"""
QUIET_MARGIN_MS = 10.0
"""The least difference that counts in the median of a quiet window. It is wide, because that is only a few seconds."""
OUR_SYSTEMS = (OURS, wording.ASYNC_CLIENT, wording.CLIENT)
NO_INTERVAL = Interval(0.0, 0.0, 0.0)


class Change(StrEnum):
    """The verdict on B relative to A. For a size, FASTER means smaller."""

    FASTER = "faster"
    SLOWER = "slower"
    SAME = "no difference seen"
    FEW = "too few rounds"
    REDEFINED = "not judged"


BETTER_WORSE = {True: (Change.FASTER, Change.SLOWER), False: (Change.SLOWER, Change.FASTER)}
"""Maps whether more is better to the verdicts on an increase and on a decrease."""


@dataclass(frozen=True, slots=True)
class ComparedRow:
    """The comparison of one measurement of one system. ``a`` and ``b`` are its values in the two runs.

    ``ratio`` is the confidence interval of B/A. If there is a ``peer``, ``beside`` and ``beside_median`` are the
    interval and the value of B/A for the system's ratio to that peer.
    """

    what: str
    system: str
    unit: str
    a: float
    b: float
    ratio: Interval
    peer: str
    beside: Interval | None
    beside_median: float | None
    verdict: Change

    @property
    def is_regression(self) -> bool:
        return self.system in OUR_SYSTEMS and self.verdict is Change.SLOWER


@dataclass(frozen=True, slots=True)
class Comparison:
    """A row for each measurement that both runs have. ``warnings`` name unmatched cells and reasons for doubt."""

    a: Recording
    b: Recording
    rows: tuple[ComparedRow, ...]
    warnings: tuple[str, ...]
    undecided: str = ""
    """Why the comparison cannot say that nothing became slower; "" if it can."""

    @property
    def exit_code(self) -> int:
        """The exit code of ``compare``: dkv became slower, that could not be judged, or all is fine."""
        if any(row.is_regression for row in self.rows):
            return CompareExit.SLOWER
        return CompareExit.UNDECIDED if self.undecided else CompareExit.FINE


def compare(a: Recording, b: Recording, rng: Random) -> Comparison:
    """Compare all cells, figures and events that both runs have."""
    if differ := _differences(*(run.manifest.get("definition", {}) for run in (a, b))):
        return Comparison(a, b, (), (), f"the runs define their load differently ({differ}): repeat one of them")
    rows = [*_cells(a.samples, b.samples, rng), *_figures(a, b, rng), *_limits(a, b), *_events(a, b)]
    rows.sort(key=lambda row: wording.order(row.system))  # stable: dkv first, in its cells' order, then the peers
    return Comparison(a, b, tuple(rows), tuple(_warnings(a, b, rows)), _undecided(a, b, rows))


def _undecided(a: Recording, b: Recording, rows: Sequence[ComparedRow]) -> str:
    """Return why no verdict is possible, or "". The peers' rows count only if neither run has dkv."""
    if b.manifest.get("held") is False:
        return "B is a load test that failed"
    systems = {sample.system for sample in a.samples + b.samples} | {figure.system for figure in a.figures + b.figures}
    systems |= {row.system for row in a.events + b.events}
    if systems.intersection(OUR_SYSTEMS):
        rows = [row for row in rows if row.system in OUR_SYSTEMS]
    if all(row.verdict is Change.FEW for row in rows):
        return f"nothing that both runs have was measured {ROUNDS_MIN} times or more in each"
    events = {figure_label(key) for key in statistics.by_figure(a.figures) if key.name.startswith(FAILOVER)}
    events |= {row.what for row in rows if row.what.startswith(EVENT)}
    if unjudged := {row.what: None for row in rows if row.what in events and row.verdict is Change.FEW}:
        return f"measured too seldom in one of the runs, or under other conditions: {'; '.join(unjudged)}"
    if redefined := {row.unit if row.what in events else row.what for row in rows if row.verdict is Change.REDEFINED}:
        return (
            f"the runs' versions of dkv define these differently: {', '.join(sorted(redefined))}. Repeat the older run"
        )
    return "" if _have_alike_limits(a, b) is not False else "the searches for the limit differ, or one did not end"


def _cells(a: Sequence[Sample], b: Sequence[Sample], rng: Random) -> Iterator[ComparedRow]:
    cells_a = statistics.by_cell(a)
    cells_b = statistics.by_cell(b)
    for cell in [cell for cell in cells_a if cell in cells_b]:
        common = sorted(cells_a[cell].keys() & cells_b[cell].keys(), key=wording.order)
        peer = next((system for system in common if system != OURS), "") if OURS in common else ""
        for system in common:
            before = cells_a[cell][system]
            after = cells_b[cell][system]
            if all(sample.generator == "locust" for sample in (*before, *after)):
                yield from _load_test(wording.place(cell), system, before, after, rng)
            else:
                yield _cell(cell, system, peer if system == OURS else "", cells_a[cell], cells_b[cell], rng)
            if any(sample.failed for sample in (*before, *after)):
                failures = whole_runs.failures_of(before), whole_runs.failures_of(after)
                are_few = min(len(before), len(after)) < ROUNDS_MIN
                yield _failures(wording.place(cell), system, *failures, Change.FEW if are_few else Change.SAME)


def _load_test(what: str, system: str, a: Sequence[Sample], b: Sequence[Sample], rng: Random) -> Iterator[ComparedRow]:
    before = [*map(whole_runs.Stretch, a)]
    after = [*map(whole_runs.Stretch, b)]
    for measure in whole_runs.measures(a, b, 1 + MATTERS):
        interval = statistics.of_ratio_of_wholes(after, before, measure.of, rng)
        values = measure.of(before), measure.of(after)
        if min(len(a), len(b)) < ROUNDS_MIN:
            verdict = Change.FEW
        elif measure.margin_ms and not whole_runs.differ(*values, measure.margin_ms):
            verdict = Change.SAME
        elif measure.is_beyond(after, before):
            verdict = Change.SLOWER
        elif measure.is_beyond(before, after):
            verdict = Change.FASTER
        else:
            verdict = _verdict(interval, measure.more_is_better)
        yield ComparedRow(what, system, measure.unit, *values, interval, "", None, None, verdict)


def _failures(what: str, system: str, a: Failures, b: Failures, otherwise: Change = Change.SAME) -> ComparedRow:
    verdict = Change.SLOWER if b.exceed(a) else Change.FASTER if a.exceed(b) else otherwise
    return ComparedRow(what, system, "% failed", 100 * a.share, 100 * b.share, NO_INTERVAL, "", None, None, verdict)


def _limit(run: Recording) -> Figure | None:
    return next((figure for figure in run.figures if figure.name == HIGHEST_RATE), None)


def _have_alike_limits(a: Recording, b: Recording) -> bool | None:
    """Return whether both runs completed ``--dkv-find-limit`` with the same load and requirement.

    Return None unless both runs are such searches.
    """
    before = _limit(a)
    after = _limit(b)
    if before is None or after is None:
        return None

    def search(run: Recording) -> object:
        cells = {msgspec.structs.replace(sample.cell, offered_per_s=0) for sample in run.samples}
        return cells, run.manifest.get("load", {}).get("require")

    return before.system == after.system and search(a) == search(b) and not before.note and not after.note


def _limits(a: Recording, b: Recording) -> Iterator[ComparedRow]:
    """Yield the row that compares two searches' highest rates. Each rate is exact only to a factor of LIMIT_GAP."""
    if (before := _limit(a)) and (after := _limit(b)) and _have_alike_limits(a, b):
        ratio = statistics.ratio(after.value, before.value)
        verdict = Change.FASTER if ratio > LIMIT_GAP else Change.SLOWER if ratio < 1 / LIMIT_GAP else Change.SAME
        if _is_redefined(HIGHEST_RATE, [a.manifest, b.manifest]):
            verdict = Change.REDEFINED
        what = figure_label(FigureKey(before.name, before.nodes, before.keys, before.unit))
        yield ComparedRow(what, before.system, "/s", before.value, after.value, NO_INTERVAL, "", None, None, verdict)


def _is_redefined(figure: str, records: Sequence[Mapping[str, Any]]) -> bool:
    """Whether these manifests, or these rows of events, have a figure by different definitions."""
    return len({record.get(DEFINITIONS, {}).get(figure, 1) for record in records}) > 1


Systems = Mapping[str, Sequence[Sample]]


def _cell(cell: Cell, system: str, peer: str, a: Systems, b: Systems, rng: Random) -> ComparedRow:
    open_loop = cell.loop is Loop.OPEN
    of: Callable[[Sample], float] = statistics.p99 if open_loop else statistics.rate
    beside = None
    if peer:
        pairs = [statistics.ratios(statistics.pairs(run[system], run[peer], of)) for run in (a, b)]
        beside = (pairs[0].values, pairs[1].values) if pairs[0] and pairs[1] else None
    values = tuple(map(of, a[system])), tuple(map(of, b[system]))
    return _row(wording.place(cell), system, "ms p99" if open_loop else "/s", values, peer, beside, not open_loop, rng)


def _figures(a: Recording, b: Recording, rng: Random) -> Iterator[ComparedRow]:
    of_a = statistics.by_figure(a.figures)
    of_b = statistics.by_figure(b.figures)
    for key in [key for key in of_a if key in of_b and key.name != HIGHEST_RATE]:
        for system in sorted(of_a[key].keys() & of_b[key].keys(), key=wording.order):
            yield _figure(key, system, of_a[key][system], of_b[key][system], rng)


def _events(a: Recording, b: Recording) -> Iterator[ComparedRow]:
    """Yield the rows of each event that both runs have.

    If each run has one list of events, those two are compared. Otherwise only identical lists are.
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
                yield from _event(system, (one, before[name]), (other, after[name]), are_alike)


def _quiet_writes(system: str, a: EventTable, b: EventTable) -> Iterator[ComparedRow]:
    """Yield the row of the writes before a load test's first event. Reads and events would hide a slower flush."""
    before, after = (table.median(0, system, "p50_ms", "writes") for table in (a, b))
    if before and after:
        change = Change.SLOWER if after > before else Change.FASTER
        verdict = change if whole_runs.differ(before, after, QUIET_MARGIN_MS) else Change.SAME
        yield ComparedRow("quiet window, writes", system, "ms p50", before, after, NO_INTERVAL, "", None, None, verdict)


Place = tuple[EventTable, int]
"""A table, and the number of an event in it."""


def _event(system: str, a: Place, b: Place, are_alike: bool) -> Iterator[ComparedRow]:
    """Yield a row for each of an event's EVENT_FIGURES, and one for its failures, unless it is 0 in both runs.

    If a value is missing, or the conditions differ (``are_alike`` is false), end with a row that has no verdict.
    """
    what = f"{EVENT}{a[1]}, {a[0].commands[a[1]]}"
    for figure, (unit, margin) in EVENT_FIGURES.items():
        before, after = (table.median(number, system, figure) for table, number in (a, b))
        if before is None or after is None or not are_alike:
            yield ComparedRow(what, system, unit, before or 0, after or 0, NO_INTERVAL, "", None, None, Change.FEW)
            return
        less = min(before, after)
        verdict = Change.SAME
        if _is_redefined(figure, [cost for table, number in (a, b) for cost in table.costs(number, system)]):
            verdict = Change.REDEFINED
        elif max(before, after) > max(EVENT_FACTOR * less, less + margin) and not _is_chance(figure, system, a, b):
            verdict = Change.SLOWER if after > before else Change.FASTER
        if before or after:
            yield ComparedRow(what, system, unit, before, after, NO_INTERVAL, "", None, None, verdict)
    in_a, in_b = (table.failures(number, system) for table, number in (a, b))
    if in_a.failed or in_b.failed:
        yield _failures(what, system, in_a, in_b)


def _is_chance(figure: str, system: str, a: Place, b: Place) -> bool:
    """Whether a single round's recovery differs although its medians do not.

    A recovery is measured against its own run's quiet p99, so it also grows if that happened to be low.
    """
    if figure != "recovery_ms" or all(len(table.costs(number, system)) > 1 for table, number in (a, b)):
        return False
    medians = ([table.median(number, system, "p50_ms", kind) or 0 for table, number in (a, b)] for kind in KINDS)
    return not any(whole_runs.differ(*both) for both in medians)


def _figure(key: FigureKey, system: str, a: Sequence[Figure], b: Sequence[Figure], rng: Random) -> ComparedRow:
    values = tuple(figure.value for figure in a), tuple(figure.value for figure in b)
    return _row(
        figure_label(key), system, key.unit, values, "", None, wording.figure_name(key.name).more_is_better, rng
    )


Both = tuple[Sequence[float], Sequence[float]]


def _row(
    what: str, system: str, unit: str, values: Both, peer: str, beside: Both | None, more_is_better: bool, rng: Random
) -> ComparedRow:
    a, b = values
    ratio = of_ratio_of_medians(b, a, rng)
    judged_by = values
    judged = ratio
    median = None
    against: Interval | None = None
    if beside is not None:
        judged_by = beside
        judged = against = of_ratio_of_medians(beside[1], beside[0], rng)
        median = statistics.ratio(spread(beside[1]).median, spread(beside[0]).median)
    few = min(map(len, judged_by)) < ROUNDS_MIN
    verdict = Change.FEW if few else _verdict(judged, more_is_better)
    return ComparedRow(what, system, unit, spread(a).median, spread(b).median, ratio, peer, against, median, verdict)


def _verdict(interval: Interval, more_is_better: bool) -> Change:
    """Report a change only if the whole interval of B/A is more than MATTERS away from 1."""
    more, less = BETTER_WORSE[more_is_better]
    if interval.low > 1 + MATTERS:
        return more
    return less if interval.high < 1 - MATTERS else Change.SAME


def _warnings(a: Recording, b: Recording, rows: Sequence[ComparedRow]) -> Iterator[str]:
    yield (
        "The two runs were not taken in turn: whatever changed on the machine between them is in B/A. "
        + (
            "Ours is judged by its ratio to a peer that both runs have."
            if any(row.peer for row in rows)
            else "No peer is in both runs, so nothing tells the machine's change from ours."
        )
    )
    for what in ("host", "versions", "load"):
        differ = _differences(a.manifest.get(what), b.manifest.get(what))
        if differ:
            yield f"Different {what}: {differ}."
    if "locust" in (a.manifest.get("kind"), b.manifest.get("kind")):
        yield "The rounds of a load test are stretches of one test, so they are more alike than two tests would be."
    for name, run in (("A", a), ("B", b)):
        if run.manifest.get("held") is False:
            yield f"{name} FAILED: {clean('; '.join(run.manifest.get('missed', ['its report tells why'])))}"
        if failed := sum(sample.failed for sample in run.samples):
            share = failed / (failed + sum(sample.completed for sample in run.samples))
            yield f"In {name} {counted(failed, 'request')} failed ({share:.2%})."
    speeds = machine.bare_rate(a), machine.bare_rate(b)
    if speeds[0] and speeds[1]:
        times = wording.number(statistics.ratio(speeds[1].median, speeds[0].median))
        yield f"The machine itself: a bare HTTP server did {times} × in B of A's rate."
    peers = [row for row in rows if row.system not in OUR_SYSTEMS and row.verdict in (Change.FASTER, Change.SLOWER)]
    if peers:
        yield f"Peers changed too, in {counted(len(peers), 'row')}: the machine was another one, or they are."
    for name, one, other in (("A", a, b), ("B", b, a)):
        lost = statistics.by_cell(one.samples).keys() - statistics.by_cell(other.samples).keys()
        if lost:
            yield f"Only {name} has: {'; '.join(sorted(map(wording.place, lost)))}."


def _differences(a: Any, b: Any) -> str:
    """Describe how two manifest fields differ, such as ``etcd 3.4.23 → 3.5.1``; "" if they do not."""
    if not isinstance(a, dict) or not isinstance(b, dict):
        return "" if a == b else f"{a} → {b}"
    keys = [key for key in {**a, **b} if a.get(key) != b.get(key) and key != "load_average_before"]
    return ", ".join(f"{key} {a.get(key, 'none')} → {b.get(key, 'none')}" for key in keys)


HEAD = ("what", "system", "A", "B", "B/A", "beside a peer, B/A", "verdict")


def texts(row: ComparedRow) -> tuple[str, ...]:
    """Format a row as one string per column of HEAD."""
    beside = ""
    if row.beside is not None and row.beside_median is not None:
        label = wording.style(row.peer).label
        beside = f"{wording.ratio(row.beside_median, row.beside)} ({label})"
    return (
        row.what,
        wording.style(row.system).label,
        f"{wording.number(row.a)} {row.unit}".strip(),
        f"{wording.number(row.b)} {row.unit}".strip(),
        wording.ratio(statistics.ratio(row.b, row.a), row.ratio),
        beside,
        _verdict_text(row),
    )


def _verdict_text(row: ComparedRow) -> str:
    """Word a row's verdict. Anything but a time or a rate is "better" or "worse", not "faster" or "slower"."""
    is_time = row.unit.partition(" ")[0] in ("/s", "s", "ms", "µs")
    return row.verdict if is_time else {Change.FASTER: "better", Change.SLOWER: "worse"}.get(row.verdict, row.verdict)


def text(comparison: Comparison) -> str:
    """Format the comparison for a terminal: the overall result, then the warnings, then the table."""
    slower = [row for row in comparison.rows if row.is_regression]
    faster = [row for row in comparison.rows if row.system in OUR_SYSTEMS and row.verdict is Change.FASTER]
    ours = sum(row.system in OUR_SYSTEMS for row in comparison.rows)
    answer = f"{OURS}: slower in {len(slower)}, faster in {len(faster)} of {ours} that both runs have"
    lines = [
        f"A: {comparison.a.name}",
        f"B: {comparison.b.name}",
        "",
        answer if ours else f"nothing of {OURS} is in both",
    ]
    lines += [f"undecided: {comparison.undecided}"] if comparison.undecided else []
    lines += [f"note: {warning}" for warning in comparison.warnings]
    return "\n".join([*lines, "", *table([HEAD, *map(texts, comparison.rows)])]) + "\n"
