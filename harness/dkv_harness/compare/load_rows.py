"""Compares the requests, the limits and the nodes of two load tests. Pure.

A load test is judged over its whole time; see ``whole_runs``. Each request name is judged too, by a stricter rule,
since ten names are ten more chances of a false alarm.
"""

from collections.abc import Iterator
from dataclasses import replace
from random import Random
from statistics import fmean

from dkv_harness.bench.summary import figure_label
from dkv_harness.compare import settings
from dkv_harness.compare.rows import (
    ComparedRow,
    RowKind,
    of_failures,
    systems_of,
    with_warnings,
)
from dkv_harness.results import causes, changes, statistics, whole_runs
from dkv_harness.results.changes import (
    MATTERS,
    RATE_UNIT,
    Change,
    Thresholds,
)
from dkv_harness.results.measurements import (
    DEFINITIONS,
    HIGHEST_RATE,
    LIMIT_GAP,
)
from dkv_harness.results.record import Affects
from dkv_harness.results.recording import Recording
from dkv_harness.results.statistics import NO_INTERVAL, ROUNDS_MIN, FigureKey, Interval, spread
from dkv_harness.results.whole_runs import Measure, Side
from dkv_harness.results.wording import OURS

USAGE = {"cpu": ("% CPU", 100), "memory_bytes": ("MiB", 2**-20)}
"""The resources of a load test's busiest node that are compared.

Each key is a field of the node's profile. Its value is the displayed unit, and the factor that converts to that unit.
"""


def of_requests(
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
        row = _row(RowKind.WORKLOAD, what, system, measure, before, after, interval, verdict)
        yield with_warnings(row, measure.kind, a, b)
    yield from of_failures(RowKind.WORKLOAD, what, system, before.failures, after.failures, are_few)
    if len(names_of(a) | names_of(b)) > 1:
        for name in sorted(names_of(a) & names_of(b)):
            yield from (replace(row, name=name) for row in _of_name(name, system, a, b, rng, thresholds))


def of_limits(a: Recording, b: Recording, thresholds: Thresholds) -> Iterator[ComparedRow]:
    """Yield the row that compares the maximum throughputs that two search runs have found.

    Each is exact only to a factor of LIMIT_GAP.
    """
    if (before := settings.limit_of(a)) and (after := settings.limit_of(b)) and before.system == after.system:
        ratio = statistics.ratio(after.value, before.value)
        verdict = Change.SAME
        if not 1 / thresholds.limit_factor <= ratio <= thresholds.limit_factor:
            verdict = Change.FASTER if ratio > 1 else Change.SLOWER
        elif not 1 / LIMIT_GAP <= ratio <= LIMIT_GAP:
            verdict = changes.slight(ratio, more_is_better=True)
        if limit_definition(a) != limit_definition(b) or not settings.have_alike_limits(a, b):
            verdict = Change.REDEFINED
        what = figure_label(FigureKey(before.name, before.nodes, before.keys, before.unit))
        row = ComparedRow(
            kind=RowKind.LIMIT,
            what=what,
            system=before.system,
            unit=RATE_UNIT,
            a=before.value,
            b=after.value,
            verdict=verdict,
        )
        yield with_warnings(row, Affects.LIMIT, a, b)


def limit_definition(run: Recording) -> int:
    """Return the version of the definition of the maximum throughput that a search has used."""
    return int(run.manifest.get(DEFINITIONS, {}).get(HIGHEST_RATE, 1))


def of_usage(a: Recording, b: Recording) -> Iterator[ComparedRow]:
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
            system = min(systems_of(a), default=OURS)
            yield ComparedRow(
                kind=RowKind.USAGE,
                what="busiest node",
                system=system,
                unit=unit,
                a=values[0],
                b=values[1],
                verdict=Change.SHOWN,
            )


def of_elections(a: Recording, b: Recording) -> Iterator[ComparedRow]:
    """Yield a row with the elections that no command caused, per test. A median would hide those of a few tests."""
    before, after = ([result.elections for result in run.results if result.elections is not None] for run in (a, b))
    if before and after:
        yield ComparedRow(
            kind=RowKind.ELECTIONS,
            what="elections that no command caused",
            system=min(systems_of(a), default=OURS),
            unit="",
            a=fmean(before),
            b=fmean(after),
            verdict=Change.SHOWN,
        )


def of_guarantees(a: Recording, b: Recording) -> Iterator[ComparedRow]:
    """Yield a regression if B broke a guarantee. No baseline and no disturbance excuses that."""
    before, after = (sum(len(result.broken_guarantees) for result in run.results) for run in (a, b))
    if after:
        system = min(systems_of(b), default=OURS)
        yield ComparedRow(
            kind=RowKind.GUARANTEES,
            what="broken guarantees",
            system=system,
            unit="",
            a=before,
            b=after,
            verdict=Change.SLOWER,
        )


def names_of(run: Recording) -> set[str]:
    """Return the request names of a load test that can be compared.

    A search for the maximum throughput has none, because two searches end at different request rates.
    """
    return {name for result in run.results if not result.limit for name in result.names}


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


def _row(
    kind: RowKind, what: str, system: str, measure: Measure, a: Side, b: Side, interval: Interval, verdict: Change
) -> ComparedRow:
    return ComparedRow(
        kind=kind,
        what=what,
        system=system,
        unit=measure.unit,
        a=measure.value(a),
        b=measure.value(b),
        ratio=interval,
        verdict=verdict,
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


def _of_name(
    name: str, system: str, a: Recording, b: Recording, rng: Random | None, thresholds: Thresholds
) -> Iterator[ComparedRow]:
    what = f"request {name}"
    before = whole_runs.of_name(name, a.results)
    after = whole_runs.of_name(name, b.results)
    stretches_min = max(ROUNDS_MIN, min(whole_runs.NAME_STRETCHES_MIN, len(a.samples), len(b.samples)))
    for measure in [*whole_runs.latency_measures(before, after)] or [Measure(whole_runs.TAIL_FACTOR, 50)]:
        interval, verdict = _verdict_on_name(measure, before, after, stretches_min, rng, thresholds)
        row = _row(RowKind.NAME, what, system, measure, before, after, interval, verdict)
        yield with_warnings(row, measure.kind, a, b)
    yield from of_failures(RowKind.NAME, what, system, before.failures, after.failures)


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
