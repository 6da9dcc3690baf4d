"""Finds what became faster or slower between two benchmark runs A and B, for ``dkv-harness compare``. Pure.

The machine's speed may have changed between the runs. So if both runs also measured a peer (another system, such as
etcd), dkv is judged by its ratio to that peer, and otherwise by its absolute result. Peers are shown as a measure of
the machine, and never count as a regression.

Runs whose rounds were taken in turn need no peer. They are judged by their ratio within each round.

Closed loops are judged by their rate, open loops by their p99, and figures (single measurements) by their values.
Failures and Locust load tests are judged over their whole time; see ``whole_runs``. Each request name of a load test
is judged too, by a stricter rule, since ten names are ten more chances of a false alarm.

If other programs or the load generator disturbed the slower of two load tests, their times prove nothing: a difference
is then no regression, and leaves the comparison undecided. Failures and broken guarantees are judged all the same.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product
from random import Random
from typing import Any

import msgspec

from dkv.errors import CompareExit
from dkv.notation import counted
from dkv_harness.bench import machine_speed
from dkv_harness.bench.events.tables import KINDS, EventTable, tables_of
from dkv_harness.bench.summary import figure_label
from dkv_harness.results import causes, changes, disturbances, record, stalls_by_name, statistics, whole_runs, wording
from dkv_harness.results.changes import (
    DEFAULTS,
    EVENT_FACTOR,
    FAILED_UNIT,
    MATTERS,
    RATE_UNIT,
    TOO_NOISY,
    Change,
    Thresholds,
    quantity_of,
    verdict_text,
)
from dkv_harness.results.event_result import COLUMNS, RECOVERY, WINDOW_END
from dkv_harness.results.measurements import (
    CGROUP,
    CPU_LIMITER,
    DEFINITIONS,
    FAULTS,
    HIGHEST_RATE,
    LIMIT_GAP,
    LIMITED_BY,
    Cell,
    Figure,
    Sample,
)
from dkv_harness.results.record import Affects
from dkv_harness.results.recording import Recording
from dkv_harness.results.statistics import NO_INTERVAL, ROUNDS_MIN, FigureKey, Interval, of_ratio_of_medians, spread
from dkv_harness.results.whole_runs import Failures, Measure, Side
from dkv_harness.results.wording import OURS
from dkv_harness.runtime.terminal import clean, table

MEASURE = "`dkv-harness measure --vary` shows what a setting costs"
FAILOVER = "failover"
EVENT = "event "
"""The prefix of the labels of the comparison's rows about events, such as ``kill leader``.

FAILOVER, likewise, is the prefix of the names of the failover measurements.
"""
GUARANTEES = "broken guarantees"
CLOSE_RECOVERY_DEFINITIONS = {3, 4}
"""The two versions of the definition of recovery time that dkv 0.15 and 0.16 use.

Runs with different definitions normally make a comparison undecided. For this pair, only the recovery times are
ignored, so a run of 0.15 remains a valid baseline for all other results.
"""
QUIET_MARGIN_MS = 10.0
"""The minimum difference that counts in the median latency of the *quiet window*, the time before the first event.

The margin is wide, because that window lasts only a few seconds.
"""
USAGE = {"cpu": ("% CPU", 100), "memory_bytes": ("MiB", 2**-20)}
"""The resources of a load test's busiest node that are compared.

Each key is a field of the node's profile. Its value is the displayed unit, and the factor that converts to that unit.
"""
OUR_SYSTEMS = (OURS, wording.ASYNC_CLIENT, wording.CLIENT)
LENGTHENED_S_MIN = 1.0
"""Rows of one event differ by this much anyway, because its command does not always take the same time."""


@dataclass(frozen=True, slots=True)
class ComparedRow:
    """The comparison of one measurement of one system. ``a`` and ``b`` are its values in the runs A and B.

    ``ratio`` is the confidence interval of B/A. ``peer`` names another system that both runs measured, if there is one.
    B/A is then also computed after dividing each run's result by the peer's, which cancels a change of the machine's
    speed. ``beside_median`` is that ratio, and ``beside`` is its confidence interval.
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
    paired: float | None = None
    """The median of the per-round ratios B/A, if the two runs' rounds alternated. ``ratio`` is then its interval."""
    name: str = ""
    """The request name that this row is about, or "" if the row covers all requests."""
    warned: tuple[str, ...] = ()
    """Which of the two runs, "A" and "B", have a warning that affects this value."""

    @property
    def is_regression(self) -> bool:
        return self.system in OUR_SYSTEMS and self.verdict is Change.SLOWER

    @property
    def time_loss(self) -> float:
        """The share by which a load test's B is slower than A, or below 0 if it is faster; 0 if no time is judged."""
        unjudged = (Change.SHOWN, Change.REDEFINED, Change.LENGTHENED, Change.FEW, Change.RARE)
        if self.unit == FAILED_UNIT or self.what == GUARANTEES or self.verdict in unjudged or self.a == self.b:
            return 0
        return changes.loss(statistics.ratio(self.b, self.a), more_is_better=self.unit == RATE_UNIT)


@dataclass(frozen=True, slots=True)
class Comparison:
    """The comparison of two runs, with a row for each measurement that both have.

    ``warnings`` names the workloads that only one run has, and any reasons to distrust the results.
    """

    a: Recording
    b: Recording
    rows: tuple[ComparedRow, ...]
    warnings: tuple[str, ...]
    undecided: str = ""
    """The reason why the comparison cannot rule out a regression, or "" if it can."""

    @property
    def exit_code(self) -> int:
        """The exit code of ``compare``: SLOWER if dkv became slower, UNDECIDED if that cannot be judged, else FINE."""
        if any(row.is_regression for row in self.rows):
            return CompareExit.SLOWER
        return CompareExit.UNDECIDED if self.undecided else CompareExit.FINE


def compare(a: Recording, b: Recording, rng: Random, thresholds: Thresholds = DEFAULTS) -> Comparison:
    """Compare all cells, figures and events that both runs have."""
    systems_a = _systems(a)
    systems_b = _systems(b)
    if len(systems_a) == len(systems_b) == 1 and systems_a != systems_b:
        return _side_by_side(a, b, rng, thresholds)
    mismatch = _mismatch(a, b)
    events = [_with_warnings(row, Affects.EVENTS, a, b) for row in _events(a, b)]
    rows = [
        *_cells(a, b, rng, thresholds, pairs_unlike=bool(mismatch)),
        *_figures(a, b, rng, thresholds),
        *_limits(a, b, thresholds),
        *events,
    ]
    rows.sort(key=lambda row: wording.order(row.system))  # stable: dkv first, in its cells' order, then the peers
    found = _concluded(a, b, rows, mismatch, thresholds)
    found = replace(found, rows=(*found.rows, *_usage(a, b)))
    return replace(found, warnings=(*found.warnings, *_unmatched(a, b))) if not mismatch else found


def _systems(run: Recording) -> set[str]:
    return {each.system for part in (run.samples, run.figures, run.events) for each in part}


def _side_by_side(a: Recording, b: Recording, rng: Random, thresholds: Thresholds) -> Comparison:
    """Compare two runs of two different systems, one system in each run.

    The results are shown side by side without a verdict, because one system cannot be a regression of another.
    """
    (first,) = _systems(a)
    (second,) = _systems(b)
    as_first = replace(
        b,
        samples=tuple(msgspec.structs.replace(each, system=first) for each in b.samples),
        figures=tuple(msgspec.structs.replace(each, system=first) for each in b.figures),
        events=tuple(replace(each, system=first) for each in b.events),
    )
    paired = compare(a, as_first, rng, thresholds).rows
    both = f"{first} → {second}"
    by_name = [_with_warnings(row, Affects.EVENTS, a, b) for row in _stalls_by_name(a, b)]
    rows = [replace(row, system=both, verdict=Change.REDEFINED) for row in (*paired, *by_name)]
    warnings = [*_of_run("A", a), *_of_run("B", b)]
    if differ := _differences(_comparable_settings(a), _comparable_settings(b)):
        warnings.insert(0, f"Different settings: {differ}.")
    return Comparison(a, b, tuple(rows), tuple(warnings), f"A measured {first} and B {second}, so nothing is judged")


def _comparable_settings(run: Recording) -> dict[str, str]:
    """Return the settings of a run's load, except for the client, since each system has its own client."""
    definition = {name: text for name, text in run.manifest.get("definition", {}).items() if name != "client"}
    return _settings(run) | definition


def _stalls_by_name(a: Recording, b: Recording) -> Iterator[ComparedRow]:
    """Yield rows that compare two load tests: how long the requests of each name stalled during each event.

    Events, such as ``kill leader``, are paired by their position in the tests' lists of events.
    """
    if not (a.results and b.results):
        return
    for number, (before, after) in enumerate(zip(a.results[0].events, b.results[0].events, strict=False), 1):
        stalls_ms = before.stalls_by_name_ms, after.stalls_by_name_ms
        for name in stalls_by_name.shown_names(stalls_ms) if before.command == after.command else ():
            if name in stalls_ms[0] and name in stalls_ms[1]:
                what = f"{EVENT}{number}, {before.command}: {name}"
                values = stalls_ms[0][name], stalls_ms[1][name]
                yield ComparedRow(what, "", "ms stall", *values, NO_INTERVAL, "", None, None, Change.SHOWN, name=name)


def _usage(a: Recording, b: Recording) -> Iterator[ComparedRow]:
    """Yield rows with the CPU and memory use of the busiest node in two load tests.

    Searches for the maximum throughput get no rows, because they end at different request rates.
    """
    for quantity, (unit, factor) in USAGE.items():
        found = [
            [causes.highest(result.profile.nodes, quantity) for result in run.results if not result.limit]
            for run in (a, b)
        ]
        before, after = ([factor * each[0] for each in of_run if each] for of_run in found)
        if before and after:
            values = spread(before).median, spread(after).median
            system = min(_systems(a), default=OURS)
            yield ComparedRow("busiest node", system, unit, *values, NO_INTERVAL, "", None, None, Change.SHOWN)


def of_limits(a: Recording, b: Recording, thresholds: Thresholds = DEFAULTS) -> Comparison:
    """Compare only the maximum throughputs that two search runs have found, and not the steps of the searches."""
    return _concluded(a, b, [*_limits(a, b, thresholds)], _mismatch(a, b), thresholds)


def _concluded(
    a: Recording, b: Recording, rows: Sequence[ComparedRow], mismatch: str, thresholds: Thresholds
) -> Comparison:
    if mismatch:
        rows = [replace(row, verdict=Change.REDEFINED) for row in rows]
    elif disturbances.of_rounds(b.results):
        rows = [_as_disturbed(row) for row in rows]
    undecided = mismatch or _undecided(a, b, rows, thresholds)
    return Comparison(a, b, (*rows, *_guarantees(a, b)), tuple(_warnings(a, b, rows)), undecided)


def with_rows(found: Comparison, rows: Sequence[ComparedRow], thresholds: Thresholds) -> Comparison:
    """Return a comparison of runs with the same settings, after the verdicts of some rows have been replaced."""
    return replace(found, rows=tuple(rows), undecided=_undecided(found.a, found.b, rows, thresholds))


def _as_disturbed(row: ComparedRow) -> ComparedRow:
    return replace(row, verdict=Change.DISTURBED) if row.verdict is Change.SLOWER and row.time_loss else row


def _guarantees(a: Recording, b: Recording) -> Iterator[ComparedRow]:
    """Yield a regression if B broke a guarantee. No baseline and no disturbance excuses that."""
    before, after = (sum(len(result.broken_guarantees) for result in run.results) for run in (a, b))
    if after:
        system = min(_systems(b), default=OURS)
        yield ComparedRow(GUARANTEES, system, "", before, after, NO_INTERVAL, "", None, None, Change.SLOWER)


def _mismatch(a: Recording, b: Recording) -> str:
    """Return why the runs can be shown side by side but not judged, or ""."""
    if differ := _differences(*(run.manifest.get("definition", {}) for run in (a, b))):
        return f"the runs define their load differently ({differ}): repeat one of them; {MEASURE}"
    if differ := _other_settings(a, b):
        return f"the runs have different settings ({differ}); {MEASURE}"
    return ""


def different_settings(a: Recording, b: Recording) -> str:
    """Name the settings in which two load tests differ, or return "".

    Unlike two runs that a user has paired, a history must find the tests that belong together. So every flag that
    shapes the load counts here, unless one of the versions did not record it.
    """
    settings = []
    for run in (a, b):
        lists = {row.events for row in run.events}
        own: dict[str, object] = {"definition": "; ".join(run.manifest.get("definition", {}).values()) or "none"}
        if systems := _systems(run):  # A test that failed at once has no samples or events, and so no system.
            own["system"] = "/".join(sorted(systems))
            own["events"] = "; ".join(command for listed in lists for command in listed.commands) or "none"
        if run.samples:
            own |= _settings(run)
        if lists:
            own["conditions of the events"] = sorted(listed.conditions for listed in lists)
        settings.append(run.manifest.get("load", {}) | _cluster_settings(run) | own)
    common = [name for name in settings[0] if name in settings[1]]
    return _differences(*({name: known[name] for name in common} for known in settings))


def own_rows(run: Recording) -> Iterator[ComparedRow]:
    """Yield the rows of a load test beside itself, which have its values. A value of 0 may have no row."""
    yield from _limits(run, run, DEFAULTS)
    yield from _events(run, run)
    if not _limit(run):
        for sample in run.samples[:1]:
            yield from _load_test(wording.place(sample.cell), sample.system, run, run, None, DEFAULTS)


def _with_warnings(row: ComparedRow, kind: Affects, a: Recording, b: Recording) -> ComparedRow:
    warned = [name for name, run in (("A", a), ("B", b)) if record.is_affected(kind, run.results)]
    return replace(row, warned=tuple(warned))


def _other_settings(a: Recording, b: Recording) -> str:
    """Describe the settings in which the runs differ, if that makes them incomparable. Otherwise return ""."""
    known_a = _cluster_settings(a)
    known_b = _cluster_settings(b)
    before = {name: known_a[name] for name in known_a if name in known_b}
    after = {name: known_b[name] for name in before}
    cells_a = statistics.by_cell(a.samples).keys()
    cells_b = statistics.by_cell(b.samples).keys()
    have_other_results = a.manifest.get("kind") != "locust" and (a.figures or a.events)
    if cells_a and cells_b and cells_a.isdisjoint(cells_b) and not (have_other_results or _have_alike_limits(a, b)):
        before |= _settings(a)
        after |= _settings(b)
    return _differences(before, after)


def _cluster_settings(run: Recording) -> dict[str, object]:
    """Return the settings of a run's cluster, as far as the run recorded them.

    ``conditions``, such as a CPU limit, is missing if the run used an existing cluster that it knew only by its host.
    """
    settings = dict(run.manifest.get("cluster", {}))
    if (conditions := run.manifest.get("conditions", "")) is not None:
        settings["conditions"] = conditions or "none"
    if "CPU limit" in (conditions or "") or any(figure.name == "shared-rate" for figure in run.figures):
        settings["CPU limiter"] = next(filter(None, (part.get(CPU_LIMITER) for part in run.parts)), CGROUP)
    return settings


def _settings(run: Recording) -> dict[str, str]:
    """Return, for each workload property (a field of ``Cell``), the values that occur in the run.

    If the run searched for the maximum throughput, the request rates that it tried are left out.
    """
    settings = {}
    for name in Cell.__struct_fields__:
        values = sorted({getattr(sample.cell, name) for sample in run.samples})
        settings[name] = "/".join(map(str, values))
    if _limit(run):
        settings["offered_per_s"] = "a search"
    return settings


def _ran_in_turn(a: Recording, b: Recording) -> bool:
    """Whether the two runs come from one ``bench`` command that alternated between them.

    Such runs have the same start time in their manifests, but different start times for each round.
    """
    if not a.manifest.get("began") or a.manifest["began"] != b.manifest.get("began"):
        return False

    def rounds(run: Recording) -> dict[object, float]:
        return {(sample.cell, sample.system, sample.round): sample.started_s for sample in run.samples}

    starts_a = rounds(a)
    starts_b = rounds(b)
    common = starts_a.keys() & starts_b.keys()
    return bool(common) and all(starts_a[place] != starts_b[place] for place in common)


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
    rows = [row for row in rows if not row.name and row.verdict is not Change.SHOWN]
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
    if doubtful := [f"{row.what} ({row.unit})" for row in rows if row.verdict is Change.MAYBE_WORSE]:
        return f"possibly a regression, but too noisy to be sure: {'; '.join(doubtful)}. Measure for longer"
    if _have_alike_limits(a, b) is False:
        return "the searches for the limit differ, or one did not end"
    if _have_close_recovery_definitions(a, b):
        rows = [row for row in rows if RECOVERY.compared and row.unit != RECOVERY.compared.unit]
    if redefined := {row.unit if row.what in events else row.what for row in rows if row.verdict is Change.REDEFINED}:
        return (
            f"the runs' versions of dkv define these differently: {', '.join(sorted(redefined))}. Repeat the older run"
        )
    return ""


def _cells(
    a: Recording, b: Recording, rng: Random, thresholds: Thresholds, *, pairs_unlike: bool
) -> Iterator[ComparedRow]:
    """Yield the comparison's rows for the workloads (*cells*) that both runs have.

    If the runs have no workload in common and ``pairs_unlike`` is true, A's first workload is compared with B's first,
    and so on.
    """
    cells_a = statistics.by_cell(a.samples)
    cells_b = statistics.by_cell(b.samples)
    are_paired = _ran_in_turn(a, b)
    pairs = [(cell, cell) for cell in cells_a if cell in cells_b]
    if pairs_unlike and not pairs:
        pairs = list(zip(cells_a, cells_b, strict=False))
    for cell, other in pairs:
        common = sorted(cells_a[cell].keys() & cells_b[other].keys(), key=wording.order)
        peer = next((system for system in common if system != OURS), "") if OURS in common else ""
        what = _place(cell, other)
        for system in common:
            before = cells_a[cell][system]
            after = cells_b[other][system]
            if all(sample.generator == "locust" for sample in (*before, *after)):
                yield from _load_test(
                    what, system, replace(a, samples=before), replace(b, samples=after), rng, thresholds
                )
                continue
            row = _paired_cell(cell, system, before, after, rng, thresholds) if are_paired else None
            row = row or _cell(
                cell, system, peer if system == OURS else "", cells_a[cell], cells_b[other], rng, thresholds
            )
            yield replace(row, what=what)
            are_few = min(len(before), len(after)) < ROUNDS_MIN
            yield from _failures(what, system, whole_runs.failures_of(before), whole_runs.failures_of(after), are_few)


def _place(a: Cell, b: Cell) -> str:
    """Describe run A's workload ``a``, and how run B's workload ``b`` differs from it."""
    place = wording.place(a)
    others = [part for part in wording.place(b).split(", ") if part not in place.split(", ")]
    return f"{place} (B: {', '.join(others)})" if others else place


def _load_test(
    what: str, system: str, a: Recording, b: Recording, rng: Random | None, thresholds: Thresholds
) -> Iterator[ComparedRow]:
    """Yield the rows of all requests, and of each name. ``a`` and ``b`` have only the samples of one cell.

    Without ``rng`` the rows get no intervals, which take most of the time.
    """
    have_records = bool(a.results and b.results)
    before, after = (whole_runs.of_all(run.samples, run.results if have_records else ()) for run in (a, b))
    are_few = min(len(a.samples), len(b.samples)) < ROUNDS_MIN
    for measure in (Measure(thresholds.throughput_factor), *whole_runs.latency_measures(before, after)):
        interval = _interval(measure, before, after, rng)
        verdict = Change.FEW if are_few else _verdict_on_all(measure, before, after, interval, thresholds)
        if verdict is Change.MAYBE_WORSE and _is_start_of_fleet(measure, b):
            verdict = Change.NOISY
        values = measure.value(before), measure.value(after)
        row = ComparedRow(what, system, measure.unit, *values, interval, "", None, None, verdict)
        yield _with_warnings(row, measure.kind, a, b)
    yield from _failures(what, system, before.failures, after.failures, are_few)
    if len(_names(a) | _names(b)) > 1:
        for name in sorted(_names(a) & _names(b)):
            yield from (replace(row, name=name) for row in _of_name(name, system, a, b, rng, thresholds))


def _is_start_of_fleet(measure: Measure, run: Recording) -> bool:
    """Whether a fleet's registrations are enough to fill the tail of all requests above this percentile.

    The instances register at once when they start. That percentile then measures a single moment, and differs by half
    between equal tests.
    """
    if measure.per_cent is None:
        return False
    tail_share = 1 - measure.per_cent / 100
    return any(
        result.load.observed.instances >= tail_share * result.all.succeeded > 0 for result in run.results if result.load
    )


def _interval(measure: Measure, a: Side, b: Side, rng: Random | None) -> Interval:
    return statistics.of_ratio_of_wholes(b.stretches, a.stretches, measure.of, rng) if rng else NO_INTERVAL


def _verdict_on_all(measure: Measure, a: Side, b: Side, interval: Interval, thresholds: Thresholds) -> Change:
    before = measure.value(a)
    after = measure.value(b)
    if _is_within_threshold(measure, before, after, thresholds):
        return _small_difference(before, after, is_clear=not interval.holds(1))
    if measure.is_beyond(b, a):
        return Change.SLOWER
    if measure.is_beyond(a, b):
        return Change.FASTER
    ratio = statistics.ratio(after, before)
    verdict = changes.verdict(ratio, interval, measure.kind is Affects.THROUGHPUT, thresholds)
    is_slight = verdict in (Change.SLIGHTLY_SLOWER, Change.SLIGHTLY_FASTER)
    return Change.SAME if is_slight and abs(ratio - 1) < MATTERS else verdict


def _is_within_threshold(measure: Measure, a_ms: float, b_ms: float, thresholds: Thresholds) -> bool:
    if measure.per_cent is None:
        return False
    return not whole_runs.differ(a_ms, b_ms, thresholds.margin_ms(measure.per_cent), thresholds.latency_factor)


def _small_difference(a_ms: float, b_ms: float, *, is_clear: bool) -> Change:
    """Return the verdict on two latencies whose difference is below the threshold for a change.

    The verdict is "slightly" slower or faster if the difference is statistically significant (``is_clear``) and at
    least the fraction MATTERS. Otherwise the latencies count as the same, because identical tests can differ by up to
    that fraction, even if each is steady over time.
    """
    ratio = statistics.ratio(b_ms, a_ms)
    return changes.slight(ratio, more_is_better=False) if is_clear and abs(ratio - 1) >= MATTERS else Change.SAME


def _names(run: Recording) -> set[str]:
    """Return the request names of a load test that can be compared.

    A search for the maximum throughput has none, because two searches end at different request rates.
    """
    return {name for result in run.results if not result.limit for name in result.names}


def _of_name(
    name: str, system: str, a: Recording, b: Recording, rng: Random | None, thresholds: Thresholds
) -> Iterator[ComparedRow]:
    what = f"request {name}"
    before = whole_runs.of_name(name, a.results)
    after = whole_runs.of_name(name, b.results)
    stretches_min = max(ROUNDS_MIN, min(whole_runs.NAME_STRETCHES_MIN, len(a.samples), len(b.samples)))
    for measure in [*whole_runs.latency_measures(before, after)] or [Measure(whole_runs.TAIL_FACTOR, 50)]:
        interval, verdict = _verdict_on_name(measure, before, after, stretches_min, rng, thresholds)
        values = measure.value(before), measure.value(after)
        row = ComparedRow(what, system, measure.unit, *values, interval, "", None, None, verdict)
        yield _with_warnings(row, measure.kind, a, b)
    yield from _failures(what, system, before.failures, after.failures)


def _verdict_on_name(
    measure: Measure, a: Side, b: Side, stretches_min: int, rng: Random | None, thresholds: Thresholds
) -> tuple[Interval, Change]:
    """Return the confidence interval and the verdict for the requests of one name in two load tests.

    Even identical tests can differ by some factor. A change is reported only if the whole interval lies beyond that
    factor.
    """
    if min(a.failures.ended, b.failures.ended) < whole_runs.NAME_REQUESTS_MIN:
        return NO_INTERVAL, Change.RARE
    if min(len(a.stretches), len(b.stretches)) < stretches_min:
        return NO_INTERVAL, Change.FEW
    before = measure.value(a)
    after = measure.value(b)
    if _is_within_threshold(measure, before, after, thresholds):
        # Intervals for a hundred names would take half a minute.
        return NO_INTERVAL, _small_difference(before, after, is_clear=measure.are_apart(a, b))
    interval = _interval(measure, a, b, rng)
    if interval.low > thresholds.latency_factor:
        return interval, Change.SLOWER
    if interval.high < 1 / thresholds.latency_factor:
        return interval, Change.FASTER
    return interval, Change.NOISY


def _failures(what: str, system: str, a: Failures, b: Failures, are_few: bool = False) -> Iterator[ComparedRow]:
    """Yield the row of the failures, if there were any."""
    if a.failed or b.failed:
        verdict = changes.of_failures(a, b)
        if are_few and verdict is Change.SAME:
            verdict = Change.FEW
        yield ComparedRow(what, system, FAILED_UNIT, 100 * a.share, 100 * b.share, NO_INTERVAL, "", None, None, verdict)


def _limit(run: Recording) -> Figure | None:
    return next((figure for figure in run.figures if figure.name == HIGHEST_RATE), None)


def _have_alike_limits(a: Recording, b: Recording) -> bool | None:
    """Whether both runs completed a search for the maximum throughput, with the same load and the same requirement.

    Returns None if either run is not such a search (``--dkv-find-limit``).
    """
    before = _limit(a)
    after = _limit(b)
    if before is None or after is None:
        return None

    def search(run: Recording) -> object:
        cells = {msgspec.structs.replace(sample.cell, offered_per_s=0) for sample in run.samples}
        return cells, run.manifest.get("load", {}).get("require")

    return before.system == after.system and search(a) == search(b) and not before.note and not after.note


def _limits(a: Recording, b: Recording, thresholds: Thresholds) -> Iterator[ComparedRow]:
    """Yield the row that compares the maximum throughputs that two search runs have found.

    Each is exact only to a factor of LIMIT_GAP.
    """
    if (before := _limit(a)) and (after := _limit(b)) and before.system == after.system:
        ratio = statistics.ratio(after.value, before.value)
        verdict = Change.SAME
        if not 1 / thresholds.limit_factor <= ratio <= thresholds.limit_factor:
            verdict = Change.FASTER if ratio > 1 else Change.SLOWER
        elif not 1 / LIMIT_GAP <= ratio <= LIMIT_GAP:
            verdict = changes.slight(ratio, more_is_better=True)
        if _is_redefined(HIGHEST_RATE, [run.manifest.get(DEFINITIONS, {}) for run in (a, b)]) or not _have_alike_limits(
            a, b
        ):
            verdict = Change.REDEFINED
        what = figure_label(FigureKey(before.name, before.nodes, before.keys, before.unit))
        row = ComparedRow(
            what, before.system, RATE_UNIT, before.value, after.value, NO_INTERVAL, "", None, None, verdict
        )
        yield _with_warnings(row, Affects.LIMIT, a, b)


def _is_redefined(figure: str, records: Sequence[Mapping[str, Any]]) -> bool:
    """Whether ``records``, the ``definitions`` of manifests or events, differ in the measurement ``figure``."""
    return len(_definitions(figure, records)) > 1


def _definitions(figure: str, records: Sequence[Mapping[str, Any]]) -> set[int]:
    return {record.get(figure, 1) for record in records}


def _have_close_recovery_definitions(a: Recording, b: Recording) -> bool:
    return (
        _definitions(RECOVERY.key, [row.cost.definitions for row in a.events + b.events]) == CLOSE_RECOVERY_DEFINITIONS
    )


Systems = Mapping[str, Sequence[Sample]]


def _paired_cell(
    cell: Cell, system: str, a: Sequence[Sample], b: Sequence[Sample], rng: Random, thresholds: Thresholds
) -> ComparedRow | None:
    """Judge a workload by the ratio B/A within each round, which a drift of the machine's speed does not affect.

    Returns None if too few rounds can be paired.
    """
    of, unit, more_is_better = quantity_of(cell)
    ratios = statistics.ratios(statistics.pairs(b, a, of))
    if ratios is None or ratios.count < ROUNDS_MIN:
        return None
    interval = statistics.of_median(ratios.values, rng)
    verdict = changes.verdict(ratios.median, interval, more_is_better, thresholds)
    medians = spread(map(of, a)).median, spread(map(of, b)).median
    return ComparedRow(wording.place(cell), system, unit, *medians, interval, "", None, None, verdict, ratios.median)


def _cell(
    cell: Cell, system: str, peer: str, a: Systems, b: Systems, rng: Random, thresholds: Thresholds
) -> ComparedRow:
    of, unit, more_is_better = quantity_of(cell)
    beside = None
    if peer:
        pairs = [statistics.ratios(statistics.pairs(run[system], run[peer], of)) for run in (a, b)]
        beside = (pairs[0].values, pairs[1].values) if pairs[0] and pairs[1] else None
    values = tuple(map(of, a[system])), tuple(map(of, b[system]))
    return _row(wording.place(cell), system, unit, values, peer, beside, more_is_better, rng, thresholds)


def _figures(a: Recording, b: Recording, rng: Random, thresholds: Thresholds) -> Iterator[ComparedRow]:
    of_a = statistics.by_figure(a.figures)
    of_b = statistics.by_figure(b.figures)
    for key in [key for key in of_a if key in of_b and key.name != HIGHEST_RATE]:
        for system in sorted(of_a[key].keys() & of_b[key].keys(), key=wording.order):
            yield _figure(key, system, of_a[key][system], of_b[key][system], rng, thresholds)


def _events(a: Recording, b: Recording) -> Iterator[ComparedRow]:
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


def _quiet_writes(system: str, a: EventTable, b: EventTable) -> Iterator[ComparedRow]:
    """Yield the row that compares the median write latency before a load test's first event, such as ``kill leader``.

    This row reveals slower disk flushes. In the overall latency, reads and the events would hide them.
    """
    before, after = (table.median(0, system, "p50_ms", "writes") for table in (a, b))
    if before and after:
        change = Change.SLOWER if after > before else Change.FASTER
        verdict = change if whole_runs.differ(before, after, QUIET_MARGIN_MS) else Change.SAME
        yield ComparedRow("quiet window, writes", system, "ms p50", before, after, NO_INTERVAL, "", None, None, verdict)


Place = tuple[EventTable, int]
"""Identifies one event of a run, such as ``kill leader``: the table of its results, and its number in that table."""


def _event(system: str, a: Place, b: Place, are_alike: bool) -> Iterator[ComparedRow]:
    """Yield the rows that compare one event in two runs: one for each compared column, and one for failures.

    A quantity that is 0 in both runs gets no row. If a run lacks a quantity, or the runs' conditions differ
    (``are_alike`` is false), that quantity's row has no verdict and no further rows follow.
    """
    what = f"{EVENT}{a[1]}, {a[0].commands[a[1]]}"
    for figure, (unit, margin) in {each.key: each.compared for each in COLUMNS if each.compared}.items():
        before, after = (table.median(number, system, figure) for table, number in (a, b))
        if before is None or after is None or not are_alike:
            yield ComparedRow(what, system, unit, before or 0, after or 0, NO_INTERVAL, "", None, None, Change.FEW)
            return
        less = min(before, after)
        verdict = Change.SAME
        if _is_redefined(
            figure, [cost.definitions for table, number in (a, b) for cost in table.costs(number, system)]
        ):
            verdict = Change.REDEFINED
        elif max(before, after) > max(EVENT_FACTOR * less, less + margin) and not _is_chance(figure, system, a, b):
            verdict = Change.SLOWER if after > before else Change.FASTER
        if before or after:
            yield ComparedRow(what, system, unit, before, after, NO_INTERVAL, "", None, None, verdict)
    in_a, in_b = (table.failures(number, system) for table, number in (a, b))
    yield from _failures(what, system, in_a, in_b)


def _is_lengthened(system: str, a: Place, b: Place) -> bool:
    """Whether a run of 0.17 or later has time in this event's row that an older run would have in its row ``rest``."""
    costs = [cost for table, number in (a, b) for cost in table.costs(number, system)]
    return _is_redefined(WINDOW_END, [cost.definitions for cost in costs]) and any(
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


def _figure(
    key: FigureKey, system: str, a: Sequence[Figure], b: Sequence[Figure], rng: Random, thresholds: Thresholds
) -> ComparedRow:
    values = tuple(figure.value for figure in a), tuple(figure.value for figure in b)
    return _row(
        figure_label(key),
        system,
        key.unit,
        values,
        "",
        None,
        wording.figure_name(key.name).more_is_better,
        rng,
        thresholds,
    )


Both = tuple[Sequence[float], Sequence[float]]


def _row(
    what: str,
    system: str,
    unit: str,
    values: Both,
    peer: str,
    beside: Both | None,
    more_is_better: bool,
    rng: Random,
    thresholds: Thresholds,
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
    estimate = statistics.ratio(spread(judged_by[1]).median, spread(judged_by[0]).median)
    verdict = Change.FEW if few else changes.verdict(estimate, judged, more_is_better, thresholds)
    return ComparedRow(what, system, unit, spread(a).median, spread(b).median, ratio, peer, against, median, verdict)


def _method(rows: Sequence[ComparedRow]) -> str:
    if any(row.paired is not None for row in rows):
        return "The two runs were interleaved, so B/A is the median of the rounds' own ratios."
    apart = "The two runs were not interleaved: whatever changed on the machine between them is in B/A."
    if any(row.peer for row in rows):
        return f"{apart} dkv is judged by its ratio to a peer that both runs have."
    return f"{apart} No peer is in both runs, so a change of the machine cannot be told from a change of dkv."


def _warnings(a: Recording, b: Recording, rows: Sequence[ComparedRow]) -> Iterator[str]:
    yield _method(rows)
    for what in ("host", "versions", "load"):
        differ = _differences(a.manifest.get(what), b.manifest.get(what))
        if differ:
            yield f"Different {what}: {differ}."
    if (a.manifest.get(FAULTS) or b.manifest.get(FAULTS)) and (differ := _differences(_faults(a), _faults(b))):
        yield f"Different faults at the start: {clean(differ)}."
    if "locust" in (a.manifest.get("kind"), b.manifest.get("kind")):
        yield "The rounds of a load test are stretches of one test, so they are more alike than two tests would be."
        if not (a.results and b.results):
            yield "A run from before 0.13 has no result record: only whole seconds are compared, and no request names."
    if _have_close_recovery_definitions(a, b):
        yield "Recovery is shown but not judged: dkv 0.16 measures it differently. Repeat the older run to judge it."
    if lengthened := dict.fromkeys(row.what for row in rows if row.verdict is Change.LENGTHENED):
        yield (
            f"Shown but not judged: {'; '.join(lengthened)}. Since dkv 0.17, an event's row lasts as long as its "
            "disturbance. Repeat the older run to judge it."
        )
    yield from _of_run("A", a)
    yield from _of_run("B", b)
    speeds = machine_speed.bare_rate(a), machine_speed.bare_rate(b)
    if speeds[0] and speeds[1]:
        times = wording.number(statistics.ratio(speeds[1].median, speeds[0].median))
        yield f"Machine baseline: a bare HTTP server had {times} × as much throughput in B as in A."
    peers = [row for row in rows if row.system not in OUR_SYSTEMS and row.verdict in (Change.FASTER, Change.SLOWER)]
    if peers:
        yield f"Peers changed too, in {counted(len(peers), 'row')}: the machine or their versions may differ."


def _faults(run: Recording) -> str:
    faults = run.manifest.get(FAULTS)
    return "unknown" if faults is None else "; ".join(faults) or "none"


def _of_run(name: str, run: Recording) -> Iterator[str]:
    if run.manifest.get("held") is False:
        yield f"{name} FAILED: {clean('; '.join(run.manifest.get('missed', ['its report tells why'])))}"
    for warning in run.manifest.get("warnings", ()):
        yield f"WARNING in {name}: {clean(warning)}"
    if limited_by := run.manifest.get(LIMITED_BY):
        yield f"{name} was limited by {clean(limited_by)}."
    failures = whole_runs.failures_of(run.samples)
    if run.results and not _limit(run):
        failures = whole_runs.recorded_failures([result.all for result in run.results])
    if failures.failed:
        yield f"In {name} {counted(failures.failed, 'request')} failed ({failures.share:.2%})."


def _unmatched(a: Recording, b: Recording) -> Iterator[str]:
    for name, one, other in (("A", a, b), ("B", b, a)):
        if _names(other) and (alone := _names(one) - _names(other)):
            yield f"Only {name} has the requests: {clean(', '.join(sorted(alone)))}."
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
        f"{wording.number(row.a)} {row.unit}".strip() + (record.MARK if "A" in row.warned else ""),
        f"{wording.number(row.b)} {row.unit}".strip() + (record.MARK if "B" in row.warned else ""),
        wording.ratio(statistics.ratio(row.b, row.a) if row.paired is None else row.paired, row.ratio),
        beside,
        verdict_text(row.verdict, row.unit),
    )


def text(comparison: Comparison) -> str:
    """Format the comparison for a terminal: the overall result, then the warnings, then the table."""
    slower = [row for row in comparison.rows if row.is_regression]
    faster = [row for row in comparison.rows if row.system in OUR_SYSTEMS and row.verdict is Change.FASTER]
    results = [row for row in comparison.rows if row.verdict is not Change.SHOWN]
    ours = sum(row.system in OUR_SYSTEMS for row in results)
    answer = f"{OURS}: slower in {len(slower)}, faster in {len(faster)} of {ours} that both runs have"
    if slight := sum(row.system in OUR_SYSTEMS and row.verdict is Change.SLIGHTLY_SLOWER for row in comparison.rows):
        answer += f"; slower within the tolerance in {slight}"
    if noisy := sum(row.system in OUR_SYSTEMS and row.verdict in TOO_NOISY for row in comparison.rows):
        answer += f"; too noisy to tell in {noisy}"
    if disturbed := sum(row.verdict is Change.DISTURBED for row in comparison.rows):
        answer += f"; slower but disturbed in {disturbed}"
    is_unjudged = all(row.verdict is Change.REDEFINED for row in results)
    if is_unjudged:
        answer = f"{OURS}: {counted(ours, 'result')} shown, and none judged"
    if not ours:
        answer = f"no result of {OURS} is in both runs"
    if not ours and results and is_unjudged:
        answer = f"{counted(len(results), 'result')} shown side by side"
    lines = [
        f"A: {comparison.a.name}",
        f"B: {comparison.b.name}",
        "",
        answer,
    ]
    lines += [f"undecided: {comparison.undecided}"] if comparison.undecided else []
    lines += [f"note: {warning}" for warning in comparison.warnings]
    if any(row.warned for row in comparison.rows):
        lines.append(f"note: {record.MARK_LEGEND}")
    return "\n".join([*lines, "", *table([HEAD, *map(texts, comparison.rows)])]) + "\n"
