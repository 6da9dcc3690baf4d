"""``compare`` tells what became faster or slower between two runs. The verb of that name prints it. Pure.

Two runs were not taken in turn: the machine may have changed between them. So ours is judged by its ratio to a peer
that stood beside it in both runs, where there is one, and by its bare rate otherwise; peers are shown to tell what the
machine did, and are never a regression. Closed loops are judged by rate, open ones by p99, figures by what they are.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from random import Random
from typing import Any

from dkv.errors import CompareExit
from dkv_harness.bench import machine
from dkv_harness.bench.summary import figure_label
from dkv_harness.measures import statistics, wording
from dkv_harness.measures.measurements import Cell, Figure, Loop, Sample
from dkv_harness.measures.recording import Recording
from dkv_harness.measures.statistics import ROUNDS_MIN, FigureKey, Interval, of_ratio_of_medians, spread
from dkv_harness.measures.wording import OURS
from dkv_harness.terminal import table

MATTERS = 0.05
"""A difference below is not called one, however sure: two runs of one and the same program differ by as much."""


class Change(StrEnum):
    """Of B, seen from A; of sizes, faster is smaller."""

    FASTER = "faster"
    SLOWER = "slower"
    SAME = "no difference seen"
    FEW = "too few rounds"


BETTER_WORSE = {True: (Change.FASTER, Change.SLOWER), False: (Change.SLOWER, Change.FASTER)}
"""Whether more is better → the verdict on more, on less."""


@dataclass(frozen=True, slots=True)
class ComparedRow:
    """One system in one cell, or one figure of it. ``ratio`` is B/A; ``beside``: the same of the ratios to ``peer``."""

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
        return self.system == OURS and self.verdict is Change.SLOWER


@dataclass(frozen=True, slots=True)
class Comparison:
    """Rows of what both have; ``warnings`` tell the rest, and what weakens them."""

    a: Recording
    b: Recording
    rows: tuple[ComparedRow, ...]
    warnings: tuple[str, ...]

    @property
    def exit_code(self) -> int:
        """Whether anything of ours became slower."""
        return CompareExit.SLOWER if any(row.is_regression for row in self.rows) else CompareExit.FINE


def compare(a: Recording, b: Recording, rng: Random) -> Comparison:
    """Everything that both have."""
    rows = [*_cells(a.samples, b.samples, rng), *_figures(a.figures, b.figures, rng)]
    rows.sort(key=lambda row: wording.order(row.system))  # stable: ours in the order of its cells, then the peers
    return Comparison(a, b, tuple(rows), tuple(_warnings(a, b, rows)))


def _cells(a: Sequence[Sample], b: Sequence[Sample], rng: Random) -> Iterator[ComparedRow]:
    cells_a, cells_b = statistics.by_cell(a), statistics.by_cell(b)
    for cell in [cell for cell in cells_a if cell in cells_b]:
        common = sorted(cells_a[cell].keys() & cells_b[cell].keys(), key=wording.order)
        peer = next((system for system in common if system != OURS), "") if OURS in common else ""
        for system in common:
            yield _cell(cell, system, peer if system == OURS else "", cells_a[cell], cells_b[cell], rng)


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


def _figures(a: Sequence[Figure], b: Sequence[Figure], rng: Random) -> Iterator[ComparedRow]:
    of_a, of_b = statistics.by_figure(a), statistics.by_figure(b)
    for key in [key for key in of_a if key in of_b]:
        for system in sorted(of_a[key].keys() & of_b[key].keys(), key=wording.order):
            yield _figure(key, system, of_a[key][system], of_b[key][system], rng)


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
    judged_by, judged, median = values, ratio, None
    against: Interval | None = None
    if beside is not None:
        judged_by = beside
        judged = against = of_ratio_of_medians(beside[1], beside[0], rng)
        median = statistics.ratio(spread(beside[1]).median, spread(beside[0]).median)
    few = min(map(len, judged_by)) < ROUNDS_MIN
    verdict = Change.FEW if few else _verdict(judged, more_is_better)
    return ComparedRow(what, system, unit, spread(a).median, spread(b).median, ratio, peer, against, median, verdict)


def _verdict(interval: Interval, more_is_better: bool) -> Change:
    """Certain that it is not the same, and certain that it matters."""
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
        if failed := sum(sample.failed for sample in run.samples):
            share = failed / (failed + sum(sample.completed for sample in run.samples))
            yield f"In {name} {wording.count(failed, 'request')} failed ({share:.2%}); the figures are of the others."
    speeds = machine.bare_rate(a), machine.bare_rate(b)
    if speeds[0] and speeds[1]:
        times = wording.number(statistics.ratio(speeds[1].median, speeds[0].median))
        yield f"The machine itself: a bare HTTP server did {times} × in B of A's rate."
    peers = [row for row in rows if row.system != OURS and row.verdict in (Change.FASTER, Change.SLOWER)]
    if peers:
        yield f"Peers changed too, in {wording.count(len(peers), 'row')}: the machine was another one, or they are."
    for name, one, other in (("A", a, b), ("B", b, a)):
        lost = statistics.by_cell(one.samples).keys() - statistics.by_cell(other.samples).keys()
        if lost:
            yield f"Only {name} has: {'; '.join(sorted(map(wording.place, lost)))}."


def _differences(a: Any, b: Any) -> str:
    """``etcd 3.4.23 → 3.5.1``."""
    if not isinstance(a, dict) or not isinstance(b, dict):
        return "" if a == b else f"{a} → {b}"
    keys = [key for key in {**a, **b} if a.get(key) != b.get(key) and key != "load_average_before"]
    return ", ".join(f"{key} {a.get(key, 'none')} → {b.get(key, 'none')}" for key in keys)


HEAD = ("what", "system", "A", "B", "B/A", "beside a peer, B/A", "verdict")


def texts(row: ComparedRow) -> tuple[str, ...]:
    """A row's texts, under HEAD."""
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
        _said(row),
    )


def _said(row: ComparedRow) -> str:
    """A size is not faster."""
    is_time = row.unit.removesuffix(" p99") in ("/s", "s", "ms", "µs")
    return row.verdict if is_time else {Change.FASTER: "better", Change.SLOWER: "worse"}.get(row.verdict, row.verdict)


def text(comparison: Comparison) -> str:
    """The whole of it, in lines for a terminal: the answer first."""
    slower = [row for row in comparison.rows if row.is_regression]
    faster = [row for row in comparison.rows if row.system == OURS and row.verdict is Change.FASTER]
    ours = sum(row.system == OURS for row in comparison.rows)
    answer = f"{OURS}: slower in {len(slower)}, faster in {len(faster)} of {ours} that both runs have"
    lines = [
        f"A: {comparison.a.name}",
        f"B: {comparison.b.name}",
        "",
        answer if ours else f"nothing of {OURS} is in both",
    ]
    lines += [f"note: {warning}" for warning in comparison.warnings]
    return "\n".join([*lines, "", *table([HEAD, *map(texts, comparison.rows)])]) + "\n"
