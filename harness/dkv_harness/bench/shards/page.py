"""A run's figures as a page with targets, tables and charts. Pure. What a run lacks is "not measured", never met."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from dkv_harness.bench import statistics, wording
from dkv_harness.bench.plots import Chart, Curves, Line, Point, Strip
from dkv_harness.bench.recording import Recording
from dkv_harness.bench.shards.generator import BATCH, KEYS, VALUE
from dkv_harness.bench.shards.trials import (
    AUTO,
    BALANCING_BLOCKS,
    BEFORE,
    CLIENTS,
    CLIENTS_PER_NODE,
    FEW_CLIENTS,
    FIVES,
    MANY_CLIENTS,
    MOVED,
    NODES,
    ONE,
    SHAPES,
    SIZES,
    THREES,
    ZIPF,
)
from dkv_harness.bench.statistics import Spread

Name = tuple[str, str]
"""A system and one of its figures."""

SYSTEMS = (BEFORE, ONE, THREES, FIVES)


@dataclass(frozen=True, slots=True)
class Target:
    """With ``beside`` the median of the rounds' ratios is judged, else the worst round."""

    what: str
    figure: Name
    limit: float
    beside: Name | None = None
    at_least: bool = False


def _against_one(what: str, name: str, limit: float, system: str = THREES, *, at_least: bool = False) -> Target:
    return Target(f"{what}: {system} / {ONE}", (system, name), limit, (ONE, name), at_least)


TARGETS = (
    Target("sets a second: 1 group / before", (ONE, f"rate-{CLIENTS}"), 0.97, (BEFORE, f"rate-{CLIENTS}"), True),
    *(_against_one(f"processor time a set, {n} clients", f"cpu-{n}", 0.65) for n in (CLIENTS, MANY_CLIENTS)),
    *(_against_one(f"sets a second, {n} clients", f"rate-{n}", 1.05, at_least=True) for n in (CLIENTS, MANY_CLIENTS)),
    *(_against_one(f"time of a batch of {BATCH}", "batch", 2, system) for system in SHAPES),
    *(
        Target(f"{what}: {system}", (system, name), limit)
        for what, name, limit in (
            ("idle, % of a core a node", "idle", 2),
            ("slots of a group, most less fewest", "uneven-slots", 1),
            ("replicas of a node, most less fewest", "uneven-replicas", 1),
            ("leaderships of a node, most less fewest", "uneven-leaderships", 1),
            ("a sixth node joins, the worst of these three", "join-uneven", 1),
            ("a sixth node joins, moves that are not to it", "join-others", 0),
        )
        for system in SHAPES
    ),
    Target(f"{len(MOVED)} slots move under full load: errors", (THREES, "moving-errors"), 0),
    Target(f"{len(MOVED)} slots move under full load: p99 / usual", (THREES, "moving-p99"), 3, (THREES, "usual-p99")),
    Target("pause of a moving slot, p99, ms", (THREES, "pause"), 50),
    Target(f"the same with {FEW_CLIENTS} clients", (THREES, "pause-few"), 50),
)

FIGURES = {
    **{
        f"{name}-{clients}": f"{clients} clients: {what}"
        for clients in (CLIENTS, MANY_CLIENTS)
        for name, what in (
            ("rate", "sets a second"),
            ("cpu", "processor time a set, all nodes, µs"),
            ("p99", "p99, ms"),
            ("generator", "load generator, cores"),
        )
    },
    "batch": f"1 client: a batch of {BATCH}, median, ms",
    "usual-p99": "p99 between moves, ms",
    "moving-p99": "p99 during moves, ms",
    "moving-time": f"time to move {len(MOVED)} slots, s",
    "join-replicas": "replicas that a sixth node takes",
    "join-leaderships": "leaderships that it takes",
    "hot-slots": "slots moved for hot keys",
    "unbalanced-group": "share of the busiest group before that, %",
    "balanced-group": "share of the busiest group after it, %",
}

SHARES = {
    f"{ONE}, uniform": (ONE, "uniform"),
    f"{THREES}, uniform": (THREES, "uniform"),
    f"{THREES}, zipf {ZIPF}, before balancing": (THREES, "unbalanced"),
    f"{THREES}, zipf {ZIPF}, after balancing": (THREES, "balanced"),
}

GROWTH = {
    "growth-rate": "sets a second here",
    "growth-cpu": "µs a set, all nodes",
    "projected-rate": "projected sets a second",
}

METHOD = f"""\
- {NODES} nodes on loopback with fsync, {KEYS:,} keys, values of {len(VALUE)} bytes. The load is a closed loop on the
  same machine that sends each key to its leader. It follows redirects; any other reply but 200 is an error.
- Clusters take turns in each round while the others are stopped. Ratios are taken round by round. A cell shows the
  median and, in brackets, the least and the greatest.
- A slot's pause is the longest that a set of one of its keys took during the moves, usual latency and redirects
  included. The p99 is over all moved slots of all rounds. The p99 of requests hides most of a pause, because the
  clients of a closed loop send nothing while they wait.
- Hot keys are measured with balance off, and again after {BALANCING_BLOCKS} blocks of load with balance on.
- The projected rate is not measured. It is the sets for each second of the busiest node's processor time, with
  {CLIENTS_PER_NODE} clients a node and 6 groups (12 on twelve nodes), in one block. It assumes a core for each node,
  disks and a network that keep up, and as many sets in each log entry as here."""


class Page:
    def __init__(self, run: Recording) -> None:
        self._run = run

    def _rounds(self, name: Name, nodes: int = NODES) -> dict[int, float]:
        found = (each for each in self._run.figures if (each.system, each.name) == name and each.nodes == nodes)
        return {figure.round: figure.value for figure in found}

    def _spread(self, name: Name, nodes: int = NODES) -> Spread | None:
        rounds = self._rounds(name, nodes)
        return statistics.spread(rounds.values()) if rounds else None

    def verdict(self, target: Target) -> tuple[str, str]:
        """The figure, and whether it meets the target."""
        if target.beside is None:
            found = self._spread(target.figure)
        else:
            ours, theirs = self._rounds(target.figure), self._rounds(target.beside)
            found = statistics.ratios([(ours[number], theirs[number]) for number in ours if number in theirs])
        if found is None:
            return "", "not measured"
        value = found.median if target.beside else found.low if target.at_least else found.high
        is_met = value >= target.limit if target.at_least else value <= target.limit
        return _cell(found), "met" if is_met else "**missed**"

    def charts(self) -> Iterator[Chart]:
        if rows := tuple((system, found) for system in SYSTEMS if (found := self._spread((system, f"cpu-{CLIENTS}")))):
            yield Strip("cpu", "Processor time for a set", f"All {NODES} nodes together, {CLIENTS} clients", "µs", rows)
        lines = []
        for system in (ONE, AUTO):
            rates = {size: self._spread((system, "projected-rate"), size) for size in SIZES}
            if points := tuple(Point(size, rate) for size, rate in rates.items() if rate):
                lines.append(Line(system, points))
        if lines:
            title, how = "Sets a second with a core for each node", "Projected from the busiest node's processor time"
            ticks = tuple((size, str(size)) for size in SIZES)
            yield Curves("growth", title, how, "nodes", "sets a second", ticks, tuple(lines), log_x=False)

    def text(self) -> str:
        manifest = self._run.manifest
        targets = [
            (each.what, f"{'≥' if each.at_least else '≤'} {each.limit:g}", *self.verdict(each)) for each in TARGETS
        ]
        counts = Counter(row[-1].strip("*") for row in targets)
        told = ", ".join(f"{counts[word]} {word}" for word in sorted(counts))
        names = [f"n{number}" for number in range(1, NODES + 1)]
        figures = [(what, *self._cells((system, name) for system in SYSTEMS)) for name, what in FIGURES.items()]
        shares = [(what, *self._cells((at, f"{load}-{name}") for name in names)) for what, (at, load) in SHARES.items()]
        growth = [
            (f"{size} nodes, {system}", *self._cells(((system, name) for name in GROWTH), size))
            for size in SIZES
            for system in (ONE, AUTO)
        ]
        host, versions = manifest["host"], manifest["versions"]
        blocks = [
            "# What sharding costs and brings",
            f"> Six groups beside one, on {NODES} nodes. Targets: {told}.",
            f"`{manifest['command']}`, {manifest['began']}, {manifest['ended']}. {host['processors']} processors, load "
            f"average {host['load_average_before']:.1f} beforehand; {wording.count(manifest['rounds'], 'round')}, "
            f"blocks of {manifest['seconds']} s. Measured: {versions['dkv']}. Before: {versions.get(BEFORE, 'none')}.",
            "\n".join(f"- {remark}" for remark in manifest.get("remarks", ())),
            _section("Targets", ("what", "target", "measured", ""), targets),
            _section("Figures", ("", *SYSTEMS), figures),
            _section("Each node's share of the sets, %", ("", *names), shares),
            _section("More nodes", ("", *GROWTH.values()), growth),
            *(f"![{chart.title}](plots/{chart.stem}.svg)" for chart in self.charts()),
            f"## Method\n\n{METHOD}",
        ]
        return "\n\n".join(filter(None, blocks)) + "\n"

    def _cells(self, names: Iterable[Name], nodes: int = NODES) -> list[str]:
        return [_cell(found) if (found := self._spread(name, nodes)) else "" for name in names]


def _cell(found: Spread) -> str:
    if found.low != found.high:
        return wording.spread(found)
    return f"{found.low:,.0f}" if found.low % 1 == 0 else wording.number(found.low)


def _section(title: str, heads: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Rows without a figure are left out, and so is a table without rows."""
    lines = [f"| {' | '.join(row)} |" for row in rows if any(row[1:])]
    return "\n".join([f"## {title}\n", f"| {' | '.join(heads)} |", "|---" * len(heads) + "|", *lines]) if lines else ""
