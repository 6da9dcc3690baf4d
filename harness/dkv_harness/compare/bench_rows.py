"""Compares the workloads and the figures of two runs. Pure.

The machine's speed may have changed between the runs. So if both runs also measured a peer (another system, such as
etcd), dkv is judged by its ratio to that peer, and otherwise by its absolute result. Peers are shown as a measure of
the machine, and never count as a regression.

Runs whose rounds were taken in turn need no peer. They are judged by their ratio within each round.

Closed loops are judged by their rate, open loops by their p99, and figures (single measurements) by their values.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from random import Random

from dkv_harness.bench.summary import figure_label
from dkv_harness.compare import load_rows
from dkv_harness.compare.rows import (
    ComparedRow,
    RowKind,
    of_failures,
)
from dkv_harness.results import changes, statistics, whole_runs, wording
from dkv_harness.results.changes import (
    Change,
    Thresholds,
    quantity_of,
)
from dkv_harness.results.measurements import (
    HIGHEST_RATE,
    Cell,
    Figure,
    Sample,
)
from dkv_harness.results.recording import Recording
from dkv_harness.results.statistics import ROUNDS_MIN, FigureKey, Interval, of_ratio_of_medians, spread
from dkv_harness.results.wording import OURS

FAILOVER = "failover"
"""The prefix of the names of the figures that time a failover."""


Systems = Mapping[str, Sequence[Sample]]


Both = tuple[Sequence[float], Sequence[float]]


def of_cells(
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
                yield from load_rows.of_requests(
                    what, system, replace(a, samples=before), replace(b, samples=after), rng, thresholds
                )
                continue
            row = _paired_cell(cell, system, before, after, rng, thresholds) if are_paired else None
            row = row or _cell(
                cell, system, peer if system == OURS else "", cells_a[cell], cells_b[other], rng, thresholds
            )
            yield replace(row, what=what)
            are_few = min(len(before), len(after)) < ROUNDS_MIN
            yield from of_failures(
                RowKind.WORKLOAD, what, system, whole_runs.failures_of(before), whole_runs.failures_of(after), are_few
            )


def of_figures(a: Recording, b: Recording, rng: Random, thresholds: Thresholds) -> Iterator[ComparedRow]:
    of_a = statistics.by_figure(a.figures)
    of_b = statistics.by_figure(b.figures)
    for key in [key for key in of_a if key in of_b and key.name != HIGHEST_RATE]:
        for system in sorted(of_a[key].keys() & of_b[key].keys(), key=wording.order):
            yield _figure(key, system, of_a[key][system], of_b[key][system], rng, thresholds)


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


def _place(a: Cell, b: Cell) -> str:
    """Describe run A's workload ``a``, and how run B's workload ``b`` differs from it."""
    place = wording.place(a)
    others = [part for part in wording.place(b).split(", ") if part not in place.split(", ")]
    return f"{place} (B: {', '.join(others)})" if others else place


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
    return ComparedRow(
        kind=RowKind.WORKLOAD,
        what=wording.place(cell),
        system=system,
        unit=unit,
        a=medians[0],
        b=medians[1],
        ratio=interval,
        verdict=verdict,
        paired=ratios.median,
    )


def _cell(
    cell: Cell, system: str, peer: str, a: Systems, b: Systems, rng: Random, thresholds: Thresholds
) -> ComparedRow:
    of, unit, more_is_better = quantity_of(cell)
    beside = None
    if peer:
        pairs = [statistics.ratios(statistics.pairs(run[system], run[peer], of)) for run in (a, b)]
        beside = (pairs[0].values, pairs[1].values) if pairs[0] and pairs[1] else None
    values = tuple(map(of, a[system])), tuple(map(of, b[system]))
    return _row(
        RowKind.WORKLOAD, wording.place(cell), system, unit, values, peer, beside, more_is_better, rng, thresholds
    )


def _figure(
    key: FigureKey, system: str, a: Sequence[Figure], b: Sequence[Figure], rng: Random, thresholds: Thresholds
) -> ComparedRow:
    values = tuple(figure.value for figure in a), tuple(figure.value for figure in b)
    return _row(
        RowKind.FAILOVER if key.name.startswith(FAILOVER) else RowKind.FIGURE,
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


def _row(
    kind: RowKind,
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
    return ComparedRow(
        kind=kind,
        what=what,
        system=system,
        unit=unit,
        a=spread(a).median,
        b=spread(b).median,
        ratio=ratio,
        peer=peer,
        beside=against,
        beside_median=median,
        verdict=verdict,
    )
