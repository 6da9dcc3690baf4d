"""The speed that was asked for, as data: what is measured in which cell, beside whom, and the limit. Pure.

``readings`` reads them off a run.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import TYPE_CHECKING

from dkv_harness.bench import statistics
from dkv_harness.bench.measurements import Cell, Figure, Sample
from dkv_harness.bench.recording import Recording
from dkv_harness.bench.statistics import (
    FigureKey,
    Interval,
    Pair,
    Spread,
    of_median,
    of_paired_ratio,
    of_ratio_of_medians,
)
from dkv_harness.bench.wording import NOT_AT_HAND, NOTHING, OURS, extent, look, number, ratio

if TYPE_CHECKING:
    from random import Random


class Of(StrEnum):
    """Which quantity of a sample."""

    RATE = "rate"
    P50 = "p50"
    P99 = "p99"
    CPU = "cpu"


QUANTITIES: Mapping[Of, Callable[[Sample], float]] = {
    Of.RATE: statistics.rate,
    Of.P50: statistics.p50,
    Of.P99: statistics.p99,
    Of.CPU: statistics.cpu_us,
}
UNITS: Mapping[Of, str] = {Of.RATE: "/s", Of.P50: "ms", Of.P99: "ms", Of.CPU: "µs"}


@dataclass(frozen=True, slots=True)
class Elsewhere:
    """What ``peer`` and the one that is asked for made on another machine, in one run: operations a second."""

    asked_per_s: float
    peer: str
    peer_per_s: float

    @property
    def ratio(self) -> float:
        """Of the one that is asked for to ``peer``."""
        return self.asked_per_s / self.peer_per_s


@dataclass(frozen=True, slots=True)
class Beside:
    """Ours over a peer's, in the first of ``cells`` that has both. ``elsewhere``: the way round, if it is not here."""

    cells: tuple[Cell, ...]
    peer: str
    of: Of = Of.RATE
    elsewhere: Elsewhere | None = None


@dataclass(frozen=True, slots=True)
class Once:
    """Our figure; with ``peer``, over the peer's. ``nodes`` and ``keys`` of 0: whatever they were."""

    name: str
    unit: str
    nodes: int = 0
    keys: int = 0
    peer: str = ""


@dataclass(frozen=True, slots=True)
class Grown:
    """Our figure with so many keys over that with ``usual``, round by round."""

    name: str
    unit: str
    keys: int
    usual: int


Measure = Beside | Once | Grown


@dataclass(frozen=True, slots=True)
class Target:
    """``limit`` is the least value that meets it, or the greatest if not ``at_least``."""

    what: str
    measure: Measure
    limit: float
    at_least: bool = True

    @property
    def wanted(self) -> str:
        """``≥ 2.5 × etcd``, ``≤ 400 B``."""
        sign, measure = "≥" if self.at_least else "≤", self.measure
        if isinstance(measure, Beside) or (isinstance(measure, Once) and measure.peer):
            return f"{sign} {float(self.limit)} × {look(measure.peer).label}"
        if isinstance(measure, Grown):
            return f"{sign} {float(self.limit)} × that with {measure.usual:,}"
        return f"{sign} {self.limit:,g} {measure.unit}".strip()

    def meets(self, value: float) -> bool:
        """Whether this median would do."""
        return value >= self.limit if self.at_least else value <= self.limit


def _cells(operation: str, connections: Sequence[int], target: str = "leader", level: str = "") -> tuple[Cell, ...]:
    return tuple(Cell(operation=operation, target=target, connections=many, level=level) for many in connections)


SET_1, SET_64, SET_256 = _cells("set", (1, 64, 256))
GET_64 = _cells("get", (64,), level="linearizable")
GET_FOLLOWER_64 = _cells("get", (64,), "follower", "linearizable")
STALE_64 = _cells("get", (64,), "follower", "none") + _cells("get", (64,), "leader", "none")
GET_1 = _cells("get", (1,), level="linearizable")
SCAN, TXN = _cells("scan-100", (64,), level="linearizable"), _cells("txn-2", (64,))
BATCH = _cells("batch-100", (64, 16, 256))

SEED_SETS, SEED_GETS = Elsewhere(16_075, "etcd", 7_134), Elsewhere(65_298, "etcd", 18_106)
"""The Go seed, which no package has, beside etcd 3.5: three nodes of each in turn on two cores, 64 connections of wrk,
medians. Sets at the leader; gets from a node's own state. The seed keeps everything in memory and flushes nothing."""

TARGETS: tuple[Target, ...] = (
    Target("set at the leader, 64 connections", Beside((SET_64,), "etcd"), 5.0),
    Target("set at the leader, 256 connections", Beside((SET_256,), "etcd"), 2.5),
    Target("set at the leader, 64 connections", Beside((SET_64,), "zookeeper"), 2.3),
    Target("set at the leader, 256 connections", Beside((SET_256,), "zookeeper"), 1.8),
    Target("set at the leader, 64 connections: processor time", Beside((SET_64,), "etcd", Of.CPU), 0.2, at_least=False),
    Target("set at the leader, 64 connections", Beside((SET_64,), "seed", elsewhere=SEED_SETS), 1.0),
    Target("set at the leader, 64 connections: p99", Beside((SET_64,), "etcd", Of.P99), 1.0, at_least=False),
    Target("set at the leader, 256 connections: p99", Beside((SET_256,), "etcd", Of.P99), 1.0, at_least=False),
    Target("set at the leader, 1 connection: p50", Beside((SET_1,), "etcd", Of.P50), 0.85, at_least=False),
    Target("linearizable get at the leader, 64 connections", Beside(GET_64, "etcd"), 2.5),
    Target("linearizable get at the leader, 64 connections", Beside(GET_64, "zookeeper"), 1.2),
    Target("linearizable get at the leader, 1 connection", Beside(GET_1, "zookeeper"), 0.7),
    Target("linearizable get at the leader, 64 connections: p99", Beside(GET_64, "etcd", Of.P99), 1.0, at_least=False),
    Target("linearizable get at a follower, 64 connections", Beside(GET_FOLLOWER_64, "etcd"), 2.0),
    Target("get `level=none`, 64 connections", Beside(STALE_64, "seed", elsewhere=SEED_GETS), 0.8),
    Target("get `level=none`, 64 connections", Beside(STALE_64, "zookeeper"), 1.05),
    Target("batches of 100 sets", Beside(BATCH, "zookeeper"), 1.4),
    Target("page of 100 keys, 64 connections", Beside(SCAN, "etcd"), 2.5),
    Target("transaction of a comparison and two sets, 64 connections", Beside(TXN, "etcd"), 2.5),
    Target("set → its event at the last of 100 watchers", Once("watch-delay", "ms", peer="etcd"), 0.4, at_least=False),
    Target("Raft and log path over 60 s: p99", Once("log-path-p99", "ms"), 15, at_least=False),
    Target("leader killed → next acknowledged write", Once("failover", "s"), 0.4, at_least=False),
    Target("leader killed → next acknowledged write", Once("failover", "s", peer="zookeeper"), 1.0, at_least=False),
    Target("false elections in 10 minutes under full load", Once("false-elections", ""), 0, at_least=False),
    Target("start of 5 nodes → first write", Once("first-write", "s", nodes=5), 1.5, at_least=False),
    Target(
        "memory per key per node (1e6 keys of 100 B)", Once("memory-per-key", "B", keys=1_000_000), 400, at_least=False
    ),
    Target("restart with 1e6 keys", Once("restart", "s", keys=1_000_000), 5, at_least=False),
    Target("set at the leader, 64 connections, 1e6 keys", Grown("rate-by-keys", "/s", 1_000_000, 1_000), 0.9),
    Target("p99 of sets while a snapshot of 1e6 keys is installed", Once("install-p99-ratio", "×"), 3, at_least=False),
)


# Targets beside what was measured. Pure.
#
# A ratio is one of medians, of rounds in which both took turns; its interval draws whole rounds. A target is met or
# missed by its median; where the interval holds the target too, or the rounds are few, that is said beside it. A peer
# that is not here is judged by way of one that is, if both were measured elsewhere: never without saying so.


class TargetOutcome(StrEnum):
    """By the median."""

    MET = "met"
    MISSED = "missed"
    NOT_MEASURED = "not measured"


@dataclass(frozen=True, slots=True)
class Reading:
    """A target beside what was measured. ``value`` is a ratio if the target is one; ``values``: pair by pair, or round
    by round."""

    target: Target
    outcome: TargetOutcome
    value: float | None = None
    values: Spread | None = None
    interval: Interval | None = None
    detail: str = ""
    """Both medians of a ratio."""
    parts: tuple[int, ...] = ()
    """Of the run, in which it was measured."""
    by_way: Elsewhere | None = None
    """What stands for a peer that was not measured here."""

    @property
    def remark(self) -> str:
        """What weakens the outcome, or why there is none; "" if nothing does."""
        if self.values is None or self.interval is None:
            peer = getattr(self.target.measure, "peer", "")
            return f"{look(peer).label} is not at hand: {NOT_AT_HAND[peer]}" if peer in NOT_AT_HAND else ""
        said = [self._indirect(self.by_way)] if self.by_way else []
        said += [self.values.few] if self.values.few else []
        if len(self.parts) > 1:
            said.append("not all measured in one part of the run")
        if self.interval.says_something and self.interval.low < self.target.limit < self.interval.high:
            said.append("the interval holds the target")
        return "; ".join(said)

    def _indirect(self, way: Elsewhere) -> str:
        asked, peer = look(getattr(self.target.measure, "peer", "")).label, look(way.peer).label
        return (
            f"**indirect**: {asked} was not measured here; on another machine it made {number(way.asked_per_s)} /s "
            f"beside {number(way.peer_per_s)} /s of {peer}"
        )


def readings(recording: Recording, rng: Random, targets: Sequence[Target] = TARGETS) -> tuple[Reading, ...]:
    """One for each target, in their order."""
    cells, figures = statistics.by_cell(recording.samples), statistics.by_figure(recording.figures)
    return tuple(_read(target, cells, figures, rng) for target in targets)


Cells = Mapping[Cell, Mapping[str, Sequence[Sample]]]
Figures = Mapping[FigureKey, Mapping[str, Sequence[Figure]]]


def _read(target: Target, cells: Cells, figures: Figures, rng: Random) -> Reading:
    match target.measure:
        case Beside() as beside:
            return _beside(target, beside, cells, rng)
        case Once() as once:
            return _once(target, once, figures, rng)
        case Grown() as grown:
            return _grown(target, grown, figures, rng)


def _parts(*measured: Sequence[Sample | Figure]) -> tuple[int, ...]:
    return tuple(sorted({one.part for those in measured for one in those}))


def _beside(target: Target, beside: Beside, cells: Cells, rng: Random) -> Reading:
    of, peer = beside.of, beside.peer
    ours = [cells[cell] for cell in beside.cells if OURS in cells.get(cell, {})]
    both = next((systems for systems in ours if peer in systems), None)
    if both:
        pairs = statistics.pairs(both[OURS], both[peer], QUANTITIES[of])
        return _paired(target, pairs, UNITS[of], _parts(both[OURS], both[peer]), rng)
    if not ours:
        return _unmeasured(target)
    way = beside.elsewhere
    others = next((systems for systems in ours if way and way.peer in systems), None)
    if way and others:
        pairs = statistics.pairs(others[OURS], others[way.peer], QUANTITIES[of])
        return _by_way(target, way, pairs, _parts(others[OURS], others[way.peer]), rng)
    median = statistics.spread(map(QUANTITIES[of], ours[0][OURS])).median
    return _unmeasured(target, f"{number(median)} {UNITS[of]}, and no {look(peer).label} beside it")


def _by_way(target: Target, way: Elsewhere, pairs: Sequence[Pair], parts: tuple[int, ...], rng: Random) -> Reading:
    """Beside what the absent one would make here, if it kept its distance from the one that is here."""
    would = [(ours, theirs * way.ratio) for ours, theirs in pairs]
    found = _paired(target, would, "/s", parts, rng)
    if found.value is None:
        return found
    peer = look(way.peer).label
    detail = f"{number(found.value * way.ratio)} × {peer} here, beside {number(way.ratio)} × {peer} there"
    return replace(found, detail=detail, by_way=way)


def _once(target: Target, once: Once, figures: Figures, rng: Random) -> Reading:
    matching = [
        systems
        for key, systems in figures.items()
        if key.name == once.name and once.nodes in (0, key.nodes) and once.keys in (0, key.keys)
    ]
    found = next((systems for systems in matching if OURS in systems and (not once.peer or once.peer in systems)), None)
    if found is None:
        return _unmeasured(target)
    ours = [figure.value for figure in found[OURS]]
    if not once.peer:
        return _alone(target, ours, _parts(found[OURS]), rng)
    theirs = [figure.value for figure in found[once.peer]]
    return _apart(target, ours, theirs, once.unit, _parts(found[OURS], found[once.peer]), rng)


def _grown(target: Target, grown: Grown, figures: Figures, rng: Random) -> Reading:
    """Sizes took turns in each round, so they are paired as systems are."""
    found = {key.keys: systems[OURS] for key, systems in figures.items() if key.name == grown.name and OURS in systems}
    large, usual = found.get(grown.keys, ()), {figure.round: figure.value for figure in found.get(grown.usual, ())}
    pairs = [(figure.value, usual[figure.round]) for figure in large if figure.round in usual]
    return _paired(target, pairs, grown.unit, _parts(large), rng)


def _unmeasured(target: Target, detail: str = "") -> Reading:
    return Reading(target, TargetOutcome.NOT_MEASURED, detail=detail)


def _outcome(target: Target, value: float) -> TargetOutcome:
    return TargetOutcome.MET if target.meets(value) else TargetOutcome.MISSED


def _paired(target: Target, pairs: Sequence[Pair], unit: str, parts: tuple[int, ...], rng: Random) -> Reading:
    pair_by_pair = statistics.ratios(pairs)
    if pair_by_pair is None:
        return _unmeasured(target)
    ours, theirs = (statistics.spread(side).median for side in zip(*pairs, strict=True))
    value = statistics.ratio(ours, theirs)
    detail = f"{number(ours)} {unit} beside {number(theirs)} {unit}; pair by pair {number(pair_by_pair.median)}"
    return Reading(target, _outcome(target, value), value, pair_by_pair, of_paired_ratio(pairs, rng), detail, parts)


def _alone(target: Target, values: Sequence[float], parts: tuple[int, ...], rng: Random) -> Reading:
    if not values:
        return _unmeasured(target)
    found = statistics.spread(values)
    interval = of_median(values, rng)
    return Reading(target, _outcome(target, found.median), found.median, found, interval, extent(found), parts)


def _apart(
    target: Target, ours: Sequence[float], theirs: Sequence[float], unit: str, parts: tuple[int, ...], rng: Random
) -> Reading:
    """Of what was not taken in turn."""
    if not ours or not theirs:
        return _unmeasured(target)
    mine, other = statistics.spread(ours), statistics.spread(theirs)
    value = statistics.ratio(mine.median, other.median)
    fewer = mine if mine.count <= other.count else other
    detail = f"{number(mine.median)} {unit} beside {number(other.median)} {unit}"
    interval = of_ratio_of_medians(ours, theirs, rng)
    return Reading(target, _outcome(target, value), value, fewer, interval, detail, parts)


def measured(reading: Reading) -> str:
    """``2.61 [2.44, 2.80]``: the value and its interval."""
    if reading.value is None or reading.interval is None:
        return NOTHING
    return ratio(reading.value, reading.interval)
