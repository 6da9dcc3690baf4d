"""A target is a limit that a measured figure should meet. This is the table of them, and how a run is judged. Pure.

``summary`` shows the results, and ``charts`` draws the limits. A ratio is one of medians, and its interval is
bootstrapped from whole rounds where both sides took turns. A target is met or missed by its median. Where the interval
holds the limit too, or the rounds are few, the result says so.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from random import Random

from dkv_harness.bench import statistics
from dkv_harness.bench.measurements import Cell, Figure, Sample
from dkv_harness.bench.recording import Recording
from dkv_harness.bench.statistics import (
    Interval,
    Pair,
    Spread,
    of_median,
    of_paired_ratio,
    of_ratio_of_medians,
)
from dkv_harness.bench.wording import (
    BEFORE,
    NOTHING,
    ONE_GROUP,
    OURS,
    SHARDING,
    SIX_OF_3,
    SIX_OF_5,
    extent,
    figure_name,
    number,
    ratio,
    style,
)


class Metric(StrEnum):
    """The quantity of a sample that a target judges."""

    RATE = "rate"
    P50 = "p50"
    P99 = "p99"
    CPU = "cpu"


QUANTITIES: Mapping[Metric, Callable[[Sample], float]] = {
    Metric.RATE: statistics.rate,
    Metric.P50: statistics.p50,
    Metric.P99: statistics.p99,
    Metric.CPU: statistics.cpu_us,
}
UNITS: Mapping[Metric, str] = {Metric.RATE: "/s", Metric.P50: "ms", Metric.P99: "ms", Metric.CPU: "µs"}


@dataclass(frozen=True, slots=True)
class CellRatio:
    """The ratio of dkv to a peer, in the first of ``cells`` that has both."""

    cells: tuple[Cell, ...]
    peer: str
    metric: Metric = Metric.RATE


@dataclass(frozen=True, slots=True)
class Series:
    """One system's figures of one name. ``nodes`` and ``keys`` of 0 match any."""

    name: str
    system: str = OURS
    nodes: int = 0
    keys: int = 0


@dataclass(frozen=True, slots=True)
class FigureValue:
    """The median of a series, or its ratio to that of another one."""

    series: Series
    unit: str = ""
    over: Series | None = None


@dataclass(frozen=True, slots=True)
class Target:
    """``limit`` is the least value that meets the target, or the greatest if not ``at_least``."""

    what: str
    measure: CellRatio | FigureValue
    limit: float
    at_least: bool = True

    @property
    def wanted(self) -> str:
        """``≥ 2.5 × etcd``, ``≤ 400 B``."""
        sign, measure = "≥" if self.at_least else "≤", self.measure
        if isinstance(measure, CellRatio):
            base = style(measure.peer).label
        elif measure.over is None:
            return f"{sign} {self.limit:,g} {measure.unit}".strip()
        elif measure.over.system != measure.series.system:
            base = style(measure.over.system).label
        else:
            base = f"that with {measure.over.keys:,}" if measure.over.keys else figure_name(measure.over.name).label
        return f"{sign} {float(self.limit)} × {base}"

    @property
    def is_of_sharding(self) -> bool:
        return isinstance(self.measure, FigureValue) and self.measure.series.system in SHARDING

    def meets(self, value: float) -> bool:
        return value >= self.limit if self.at_least else value <= self.limit


def _sharded(name: str, system: str, limit: float, unit: str = "", over: Series | None = None) -> Target:
    figure = figure_name(name)
    return Target(
        f"{figure.label}: {system}", FigureValue(Series(name, system), unit, over), limit, figure.more_is_better
    )


def _cells(operation: str, connections: Sequence[int], target: str = "leader", level: str = "") -> tuple[Cell, ...]:
    return tuple(Cell(operation=operation, target=target, connections=many, level=level) for many in connections)


SET_1, SET_64, SET_256 = _cells("set", (1, 64, 256))
GET_64 = _cells("get", (64,), level="linearizable")
GET_FOLLOWER_64 = _cells("get", (64,), "follower", "linearizable")
STALE_64 = _cells("get", (64,), "follower", "none") + _cells("get", (64,), "leader", "none")
GET_1 = _cells("get", (1,), level="linearizable")
SCAN, TXN = _cells("scan-100", (64,), level="linearizable"), _cells("txn-2", (64,))
BATCH = _cells("batch-100", (64, 16, 256))
MILLION = 1_000_000

TARGETS: tuple[Target, ...] = (
    Target("set at the leader, 64 connections", CellRatio((SET_64,), "etcd"), 5.0),
    Target("set at the leader, 256 connections", CellRatio((SET_256,), "etcd"), 2.5),
    Target("set at the leader, 64 connections", CellRatio((SET_64,), "zookeeper"), 2.3),
    Target("set at the leader, 256 connections", CellRatio((SET_256,), "zookeeper"), 1.8),
    Target(
        "set at the leader, 64 connections: processor time",
        CellRatio((SET_64,), "etcd", Metric.CPU),
        0.2,
        at_least=False,
    ),
    Target("set at the leader, 64 connections: p99", CellRatio((SET_64,), "etcd", Metric.P99), 1.0, at_least=False),
    Target("set at the leader, 256 connections: p99", CellRatio((SET_256,), "etcd", Metric.P99), 1.0, at_least=False),
    Target("set at the leader, 1 connection: p50", CellRatio((SET_1,), "etcd", Metric.P50), 0.85, at_least=False),
    Target("linearizable get at the leader, 64 connections", CellRatio(GET_64, "etcd"), 2.5),
    Target("linearizable get at the leader, 64 connections", CellRatio(GET_64, "zookeeper"), 1.2),
    Target("linearizable get at the leader, 1 connection", CellRatio(GET_1, "zookeeper"), 0.7),
    Target(
        "linearizable get at the leader, 64 connections: p99",
        CellRatio(GET_64, "etcd", Metric.P99),
        1.0,
        at_least=False,
    ),
    Target("linearizable get at a follower, 64 connections", CellRatio(GET_FOLLOWER_64, "etcd"), 2.0),
    Target("get `level=none`, 64 connections", CellRatio(STALE_64, "zookeeper"), 1.05),
    Target("batches of 100 sets", CellRatio(BATCH, "zookeeper"), 1.4),
    Target("page of 100 keys, 64 connections", CellRatio(SCAN, "etcd"), 2.5),
    Target("transaction of a comparison and two sets, 64 connections", CellRatio(TXN, "etcd"), 2.5),
    *(
        Target(what, FigureValue(series, unit, replace(series, system=peer) if peer else None), limit, at_least=False)
        for what, series, unit, peer, limit in (
            ("set → its event at the last of 100 watchers", Series("watch-delay"), "ms", "etcd", 0.4),
            ("Raft and log path over 60 s: p99", Series("log-path-p99"), "ms", "", 15),
            ("leader killed → next acknowledged write", Series("failover"), "s", "", 0.4),
            ("leader killed → next acknowledged write", Series("failover"), "s", "zookeeper", 1.0),
            ("false elections in 10 minutes under full load", Series("false-elections"), "", "", 0),
            ("start of 5 nodes → first write", Series("first-write", nodes=5), "s", "", 1.5),
            ("memory per key per node (1e6 keys of 100 B)", Series("memory-per-key", keys=MILLION), "B", "", 400),
            ("restart with 1e6 keys", Series("restart", keys=MILLION), "s", "", 5),
            ("p99 of sets while a snapshot of 1e6 keys is installed", Series("install-p99-ratio"), "×", "", 3),
        )
    ),
    Target(
        "set at the leader, 64 connections, 1e6 keys",
        FigureValue(Series("rate-by-keys", keys=MILLION), "/s", Series("rate-by-keys", keys=1_000)),
        0.9,
    ),
    _sharded("rate-64", ONE_GROUP, 0.97, "/s", Series("rate-64", BEFORE)),
    *(_sharded(name, SIX_OF_3, 0.65, "µs", Series(name, ONE_GROUP)) for name in ("cpu-64", "cpu-256")),
    *(_sharded(name, SIX_OF_3, 1.05, "/s", Series(name, ONE_GROUP)) for name in ("rate-64", "rate-256")),
    *(_sharded("batch", system, 2, "ms", Series("batch", ONE_GROUP)) for system in (SIX_OF_3, SIX_OF_5)),
    *(_sharded("idle", system, 2, "%") for system in (SIX_OF_3, SIX_OF_5)),
    *(
        _sharded(name, system, 0 if name == "join-others" else 1)
        for name in ("uneven-slots", "uneven-replicas", "uneven-leaderships", "join-uneven", "join-others")
        for system in (SIX_OF_3, SIX_OF_5)
    ),
    _sharded("moving-errors", SIX_OF_3, 0),
    _sharded("moving-p99", SIX_OF_3, 3, "ms", Series("usual-p99", SIX_OF_3)),
    *(_sharded(name, SIX_OF_3, 50, "ms") for name in ("pause", "pause-few")),
)


class TargetOutcome(StrEnum):
    MET = "met"
    MISSED = "missed"
    NOT_MEASURED = "not measured"


@dataclass(frozen=True, slots=True)
class TargetResult:
    """A target and what was measured of it."""

    target: Target
    outcome: TargetOutcome
    value: float | None = None
    values: Spread | None = None
    """Of the rounds; their ratios, where both sides took turns."""
    interval: Interval | None = None
    detail: str = ""
    """Both medians of a ratio."""
    parts: tuple[int, ...] = ()
    """The parts of the run in which it was measured."""

    @property
    def remark(self) -> str:
        """What weakens the outcome; "" if nothing does."""
        if self.values is None or self.interval is None:
            return ""
        said = [self.values.few] if self.values.few else []
        if len(self.parts) > 1:
            said.append("not all measured in one part of the run")
        if self.interval.says_something and self.interval.low < self.target.limit < self.interval.high:
            said.append("the interval holds the target")
        return "; ".join(said)


def judge(recording: Recording, rng: Random, targets: Sequence[Target] = TARGETS) -> tuple[TargetResult, ...]:
    """Judge the targets in their order. Those of sharding apply to ``--matrix shards``, and the others to the rest."""
    kinds = {part.get("matrix") == "shards" for part in recording.parts}
    return tuple(
        _of_cells(target, target.measure, recording.samples, rng)
        if isinstance(target.measure, CellRatio)
        else _of_figures(target, target.measure, recording.figures, rng)
        for target in targets
        if target.is_of_sharding in kinds
    )


def _of_cells(target: Target, measure: CellRatio, samples: Sequence[Sample], rng: Random) -> TargetResult:
    cells, metric, peer = statistics.by_cell(samples), measure.metric, measure.peer
    ours = [cells[cell] for cell in measure.cells if OURS in cells.get(cell, {})]
    if both := next((systems for systems in ours if peer in systems), None):
        pairs = statistics.pairs(both[OURS], both[peer], QUANTITIES[metric])
        return _paired(target, pairs, UNITS[metric], _parts([*both[OURS], *both[peer]]), rng)
    if not ours:
        return TargetResult(target, TargetOutcome.NOT_MEASURED)
    median = statistics.spread(map(QUANTITIES[metric], ours[0][OURS])).median
    detail = f"{number(median)} {UNITS[metric]}, and no {style(peer).label} beside it"
    return TargetResult(target, TargetOutcome.NOT_MEASURED, detail=detail)


def _of_figures(target: Target, measure: FigureValue, figures: Sequence[Figure], rng: Random) -> TargetResult:
    ours, theirs = _select(measure.series, figures), _select(measure.over, figures) if measure.over else []
    if not ours or (measure.over and not theirs):
        return TargetResult(target, TargetOutcome.NOT_MEASURED)
    parts, values, others = _parts(ours + theirs), [one.value for one in ours], {one.round: one.value for one in theirs}
    if pairs := [(one.value, others[one.round]) for one in ours if one.round in others]:
        return _paired(target, pairs, measure.unit, parts, rng)
    found = statistics.spread(values)
    if not theirs:
        value = found.median if target.limit else found.high  # What must never happen is judged by the worst round.
        return TargetResult(target, _outcome(target, value), value, found, of_median(values, rng), extent(found), parts)
    other = statistics.spread(others.values())  # The two sides have no round in common.
    value, interval = statistics.ratio(found.median, other.median), of_ratio_of_medians(values, other.values, rng)
    detail = f"{number(found.median)} {measure.unit} beside {number(other.median)} {measure.unit}"
    fewer = min(found, other, key=lambda side: side.count)
    return TargetResult(target, _outcome(target, value), value, fewer, interval, detail, parts)


def _select(series: Series, figures: Sequence[Figure]) -> list[Figure]:
    """If several sizes match, the smallest counts."""
    for key, systems in statistics.by_figure(one for one in figures if one.name == series.name).items():
        if series.system in systems and series.nodes in (0, key.nodes) and series.keys in (0, key.keys):
            return list(systems[series.system])
    return []


def _parts(measured: Sequence[Sample | Figure]) -> tuple[int, ...]:
    return tuple(sorted({one.part for one in measured}))


def _outcome(target: Target, value: float) -> TargetOutcome:
    return TargetOutcome.MET if target.meets(value) else TargetOutcome.MISSED


def _paired(target: Target, pairs: Sequence[Pair], unit: str, parts: tuple[int, ...], rng: Random) -> TargetResult:
    pair_by_pair = statistics.ratios(pairs)
    if pair_by_pair is None:
        return TargetResult(target, TargetOutcome.NOT_MEASURED)
    ours, theirs = (statistics.spread(side).median for side in zip(*pairs, strict=True))
    value = statistics.ratio(ours, theirs)
    detail = f"{number(ours)} {unit} beside {number(theirs)} {unit}; pair by pair {number(pair_by_pair.median)}"
    return TargetResult(
        target, _outcome(target, value), value, pair_by_pair, of_paired_ratio(pairs, rng), detail, parts
    )


def measured(result: TargetResult) -> str:
    """``2.61 [2.44, 2.80]``: the value and its interval."""
    if result.value is None or result.interval is None:
        return NOTHING
    return ratio(result.value, result.interval)
