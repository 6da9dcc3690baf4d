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

from dkv_harness.bench.matrix import IN_FLIGHT
from dkv_harness.measures import statistics
from dkv_harness.measures.measurements import Cell, Figure, Sample
from dkv_harness.measures.recording import Recording
from dkv_harness.measures.statistics import (
    Interval,
    Pair,
    Spread,
    of_median,
    of_paired_ratio,
    of_ratio_of_medians,
)
from dkv_harness.measures.wording import (
    BEFORE,
    ETCD_GRPC,
    NOTHING,
    ONE_GROUP,
    OTHER_BUILD,
    OURS,
    PER_NODE,
    SHARDING,
    SIX_OF_3,
    SIX_OF_5,
    extent,
    figure_name,
    is_other_build,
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
    """The ratio of dkv to a peer, in the first of ``cells`` that has both; or the ``worst`` of them all."""

    cells: tuple[Cell, ...]
    peer: str
    metric: Metric = Metric.RATE
    worst: bool = False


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
    aim: float | None = None
    """What is hoped for beyond the limit."""
    is_required: bool = True
    """False for a target that has an aim alone, which is then its limit too."""

    @property
    def sign(self) -> str:
        return "≥" if self.at_least else "≤"

    @property
    def wanted(self) -> str:
        """``≥ 2.5 × etcd``, ``≤ 400 B``."""
        sign, measure = self.sign, self.measure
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

    def reaches_aim(self, value: float) -> bool:
        return self.aim is not None and replace(self, limit=self.aim).meets(value)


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

ALL_SETS, ALL_GETS = _cells("set", IN_FLIGHT), _cells("get", IN_FLIGHT, level="linearizable")
WORST = "the worst of 1, 64, 256 and 1,024 in flight"


def _beside_build(name: str, limit: float, aim: float) -> Target:
    measure = FigureValue(Series(name), "/s", Series(name, OTHER_BUILD))
    return Target(f"{figure_name(name).label} / {OTHER_BUILD}", measure, limit, aim=aim)


def _per_node(what: str, name: str, nodes: int, unit: str, limit: float, aim: float) -> Target:
    measure = FigureValue(Series(name, PER_NODE, nodes), unit, Series(name, BEFORE, nodes))
    what = f"{what}: `per-node` / one group of {OTHER_BUILD}"
    return Target(what, measure, limit, figure_name(name).more_is_better, aim)


AIMED: tuple[Target, ...] = (
    *(
        Target(
            f"{figure_name(f'{what}-pipelined').label} / on 64 connections",
            FigureValue(Series(f"{what}-pipelined"), "/s", Series(f"{what}-connected")),
            0.9,
            aim=1.5,
        )
        for what in ("set", "get")
    ),
    Target(f"sets / etcd by gRPC, {WORST}", CellRatio(ALL_SETS, ETCD_GRPC, worst=True), 1.3, aim=2),
    Target(f"linearizable gets / etcd by gRPC, {WORST}", CellRatio(ALL_GETS, ETCD_GRPC, worst=True), 1.0, aim=1.5),
    Target(f"sets / NATS syncing always, {WORST}", CellRatio(ALL_SETS, "nats", worst=True), 0.7, aim=1.2),
    _beside_build("async-client", 1.5, 3),
    _beside_build("import", 2, 4),
    _per_node("sets of nine nodes with equal shares of a core", "shared-rate", 9, "sets/s", 2.7, 3.5),
    _per_node("processor time of a set, five nodes, 64 clients", "set-cpu", 5, "µs", 2.3, 1.5),
    replace(_per_node("time of a batch of 100 with `atomic=false`", "batch-time", 5, "ms", 2, 2), is_required=False),
    # No slower than before. Two clusters of one build differ by some per cent.
    _beside_build("set-1-client", 0.95, 1),
    _beside_build("set-8-clients", 0.95, 1),
)
"""The targets that have an aim. A summary shows them first, in a table of their own."""

TARGETS: tuple[Target, ...] = (
    *AIMED,
    Target("set at the leader, 64 in flight", CellRatio((SET_64,), "etcd"), 5.0),
    Target("set at the leader, 256 in flight", CellRatio((SET_256,), "etcd"), 2.5),
    Target("set at the leader, 64 in flight", CellRatio((SET_64,), "zookeeper"), 2.3),
    Target("set at the leader, 256 in flight", CellRatio((SET_256,), "zookeeper"), 1.8),
    Target(
        "set at the leader, 64 in flight: processor time",
        CellRatio((SET_64,), "etcd", Metric.CPU),
        0.2,
        at_least=False,
    ),
    Target("set at the leader, 64 in flight: p99", CellRatio((SET_64,), "etcd", Metric.P99), 1.0, at_least=False),
    Target("set at the leader, 256 in flight: p99", CellRatio((SET_256,), "etcd", Metric.P99), 1.0, at_least=False),
    Target("set at the leader, 1 in flight: p50", CellRatio((SET_1,), "etcd", Metric.P50), 0.85, at_least=False),
    Target("linearizable get at the leader, 64 in flight", CellRatio(GET_64, "etcd"), 2.5),
    Target("linearizable get at the leader, 64 in flight", CellRatio(GET_64, "zookeeper"), 1.2),
    Target("linearizable get at the leader, 1 in flight", CellRatio(GET_1, "zookeeper"), 0.7),
    Target(
        "linearizable get at the leader, 64 in flight: p99",
        CellRatio(GET_64, "etcd", Metric.P99),
        1.0,
        at_least=False,
    ),
    Target("linearizable get at a follower, 64 in flight", CellRatio(GET_FOLLOWER_64, "etcd"), 2.0),
    Target("get `level=none`, 64 in flight", CellRatio(STALE_64, "zookeeper"), 1.05),
    Target("batches of 100 sets", CellRatio(BATCH, "zookeeper"), 1.4),
    Target("page of 100 keys, 64 in flight", CellRatio(SCAN, "etcd"), 2.5),
    Target("transaction of a comparison and two sets, 64 in flight", CellRatio(TXN, "etcd"), 2.5),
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
    if measure.worst:
        return _worst(target, measure, samples, rng)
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


def _worst(target: Target, measure: CellRatio, samples: Sequence[Sample], rng: Random) -> TargetResult:
    """Not measured unless every cell was: the one that is missing may be the worst."""
    each = {
        cell: _of_cells(target, CellRatio((cell,), measure.peer, measure.metric), samples, rng)
        for cell in measure.cells
    }
    values = {cell: result.value for cell, result in each.items() if result.value is not None}
    detail = ", ".join(f"{number(value)} with {cell.connections:,}" for cell, value in values.items())
    if len(values) < len(each):
        return TargetResult(target, TargetOutcome.NOT_MEASURED, detail=detail and f"only {detail}")
    return replace(each[(min if target.at_least else max)(values, key=values.__getitem__)], detail=detail)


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
        system = next(filter(is_other_build, systems), "") if series.system == OTHER_BUILD else series.system
        if system in systems and series.nodes in (0, key.nodes) and series.keys in (0, key.keys):
            return list(systems[system])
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
