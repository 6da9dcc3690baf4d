"""Finds what became faster or slower between two runs A and B, for ``dkv-harness compare``. Pure.

It gathers the rows of ``bench_rows``, ``load_rows`` and ``event_rows``, and decides whether they allow a verdict.

If other programs or the load generator disturbed the slower of two load tests, their times prove nothing: a difference
is then no regression, and leaves the comparison undecided. Failures and broken guarantees are judged all the same.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from random import Random

import msgspec

from dkv_harness.compare import bench_rows, event_rows, load_rows, notes, settings, titles
from dkv_harness.compare.rows import (
    OUR_SYSTEMS,
    ComparedRow,
    Comparison,
    RowKind,
    systems_of,
    with_warnings,
)
from dkv_harness.results import disturbances, wording
from dkv_harness.results.changes import (
    DEFAULTS,
    FAILED_UNIT,
    RATE_UNIT,
    Change,
    Thresholds,
)
from dkv_harness.results.record import Affects
from dkv_harness.results.recording import Recording
from dkv_harness.results.statistics import ROUNDS_MIN


def compare(a: Recording, b: Recording, rng: Random, thresholds: Thresholds = DEFAULTS) -> Comparison:
    """Compare all cells, figures and events that both runs have."""
    systems_a = systems_of(a)
    systems_b = systems_of(b)
    if len(systems_a) == len(systems_b) == 1 and systems_a != systems_b:
        return _side_by_side(a, b, rng, thresholds)
    mismatch = settings.mismatch(a, b)
    events = [with_warnings(row, Affects.EVENTS, a, b) for row in event_rows.of_events(a, b)]
    rows = [
        *bench_rows.of_cells(a, b, rng, thresholds, pairs_unlike=bool(mismatch)),
        *bench_rows.of_figures(a, b, rng, thresholds),
        *load_rows.of_limits(a, b, thresholds),
        *events,
    ]
    rows.sort(key=lambda row: wording.order(row.system))  # stable: dkv first, in its cells' order, then the peers
    found = _concluded(a, b, rows, mismatch, thresholds)
    found = replace(found, rows=(*found.rows, *load_rows.of_usage(a, b), *load_rows.of_elections(a, b)))
    return replace(found, warnings=(*found.warnings, *notes.of_unmatched(a, b))) if not mismatch else found


def of_limits(a: Recording, b: Recording, thresholds: Thresholds = DEFAULTS) -> Comparison:
    """Compare only the maximum throughputs that two search runs have found, and not the steps of the searches."""
    return _concluded(a, b, [*load_rows.of_limits(a, b, thresholds)], settings.mismatch(a, b), thresholds)


def with_rows(found: Comparison, rows: Sequence[ComparedRow], thresholds: Thresholds) -> Comparison:
    """Return a comparison of runs with the same settings, after the verdicts of some rows have been replaced."""
    return replace(found, rows=tuple(rows), undecided=_undecided(found.a, found.b, rows, thresholds))


def load_of(run: Recording) -> str:
    """Describe a load test's load. For a search, that leaves out the rates of its steps."""
    return titles.common_part(wording.place(sample.cell) for sample in run.samples)


def own_rows(run: Recording) -> Iterator[ComparedRow]:
    """Yield the rows of a load test beside itself, which have its values. A value of 0 may have no row."""
    yield from load_rows.of_limits(run, run, DEFAULTS)
    yield from event_rows.of_events(run, run)
    yield from load_rows.of_guarantees(run, run)
    if not settings.limit_of(run):
        for sample in run.samples[:1]:
            yield from load_rows.of_requests(wording.place(sample.cell), sample.system, run, run, None, DEFAULTS)


def _side_by_side(a: Recording, b: Recording, rng: Random, thresholds: Thresholds) -> Comparison:
    """Compare two runs of two different systems, one system in each run.

    The results are shown side by side without a verdict, because one system cannot be a regression of another.
    """
    (first,) = systems_of(a)
    (second,) = systems_of(b)
    as_first = replace(
        b,
        samples=tuple(msgspec.structs.replace(each, system=first) for each in b.samples),
        figures=tuple(msgspec.structs.replace(each, system=first) for each in b.figures),
        events=tuple(replace(each, system=first) for each in b.events),
    )
    paired = compare(a, as_first, rng, thresholds)
    both = f"{first} → {second}"
    by_name = [with_warnings(row, Affects.EVENTS, a, b) for row in event_rows.of_stalls_by_name(a, b)]
    rows = [replace(row, system=both, verdict=Change.REDEFINED) for row in (*paired.rows, *by_name)]
    warnings = [*notes.of_machines(a, b), *notes.of_runs(a, b)]
    if differ := settings.differences(settings.comparable(a), settings.comparable(b)):
        warnings.insert(0, f"Different settings: {differ}.")
    undecided = f"A measured {first} and B {second}, so nothing is judged"
    return Comparison(a, b, tuple(rows), tuple(warnings), undecided, paired.load)


def _concluded(
    a: Recording, b: Recording, rows: Sequence[ComparedRow], mismatch: str, thresholds: Thresholds
) -> Comparison:
    load = ""
    if a.is_load_test and b.is_load_test:
        load = titles.common_part(row.what for row in rows if row.kind is RowKind.WORKLOAD) or load_of(b)
        rows = [_without_load(row, load) for row in rows]
    if mismatch:
        rows = [replace(row, verdict=Change.REDEFINED) for row in rows]
    elif settings.generators_of(a) != settings.generators_of(b):
        rows = [replace(row, verdict=Change.SHOWN) if _depends_on_generator(row, b) else row for row in rows]
    if not mismatch and disturbances.of_rounds(b.results):
        rows = [_as_disturbed(row) for row in rows]
    undecided = mismatch or _undecided(a, b, rows, thresholds)
    warnings = tuple(notes.of_comparison(a, b, rows))
    return Comparison(a, b, (*rows, *load_rows.of_guarantees(a, b)), warnings, undecided, load)


def _depends_on_generator(row: ComparedRow, run: Recording) -> bool:
    """Whether a row is about a search or a latency. Locust's users lower the one and raise the other."""
    is_latency = row.kind in (RowKind.WORKLOAD, RowKind.NAME, RowKind.QUIET) and row.unit not in (
        RATE_UNIT,
        FAILED_UNIT,
    )
    return is_latency or settings.limit_of(run) is not None


def _without_load(row: ComparedRow, load: str) -> ComparedRow:
    """Give a row of all requests a short label. It keeps what ``load`` lacks, such as the rate of a search's step."""
    if row.kind is not RowKind.WORKLOAD:
        return row
    own = [part for part in row.what.split(", ") if part not in load.split(", ")]
    return replace(row, subject=", ".join([wording.ALL, *own]))


def _as_disturbed(row: ComparedRow) -> ComparedRow:
    return replace(row, verdict=Change.DISTURBED) if row.verdict is Change.SLOWER and row.time_loss else row


def _disturbance(a: Recording, b: Recording, rows: Sequence[ComparedRow], thresholds: Thresholds) -> str:
    """Name the disturbance of a run that is the slower one in some time; "" if there is none.

    A difference counts even below its own threshold, because a disturbance can hide a regression as well as feign one.
    """
    for name, run, sign in (("B", b, 1), ("A", a, -1)):
        sentence = disturbances.of_rounds(run.results)
        if sentence and any(sign * row.time_loss > thresholds.share or row.verdict is Change.DISTURBED for row in rows):
            return f"the times differ, but the slower run {name} was disturbed: {sentence}"
    return ""


def _undecided(a: Recording, b: Recording, rows: Sequence[ComparedRow], thresholds: Thresholds) -> str:
    """Return the reason why the comparison cannot reach a verdict, or "" if it can.

    Only dkv's rows are considered, unless neither run measured dkv.
    """
    if b.manifest.get("held") is False:
        return "B is a load test that failed"
    if disturbance := _disturbance(a, b, rows, thresholds):
        return disturbance
    if rows and settings.have_alike_limits(a, b) and settings.generators_of(a) != settings.generators_of(b):
        return ""
    rows = [row for row in rows if not row.name and row.verdict is not Change.SHOWN]
    systems = {sample.system for sample in a.samples + b.samples} | {figure.system for figure in a.figures + b.figures}
    systems |= {row.system for row in a.events + b.events}
    if systems.intersection(OUR_SYSTEMS):
        rows = [row for row in rows if row.system in OUR_SYSTEMS]
    if all(row.verdict is Change.FEW for row in rows):
        return f"nothing that both runs have was measured {ROUNDS_MIN} times or more in each"
    events = (RowKind.EVENT, RowKind.FAILOVER)
    if unjudged := {row.what: None for row in rows if row.kind in events and row.verdict is Change.FEW}:
        return f"measured too seldom in one of the runs, or under other conditions: {'; '.join(unjudged)}"
    if doubtful := [titles.title(row) for row in rows if row.verdict is Change.MAYBE_WORSE]:
        return f"possibly a regression, but too noisy to be sure: {'; '.join(doubtful)}. Measure for longer"
    if settings.have_alike_limits(a, b) is False:
        return "the searches for the limit differ, or one did not end"
    if all(row.verdict in (Change.REDEFINED, Change.FEW) for row in rows):
        return "nothing was judged: the runs' versions of dkv define the results differently. Repeat the older run"
    return ""
