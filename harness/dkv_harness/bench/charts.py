"""Builds the charts that a benchmark run has enough data for. ``summary`` has ``plots`` draw them. Pure.

A cell is one workload configuration, and a figure is a measurement that is a single number. Cells that differ in only
one property, such as the number of requests in flight, form a curve along that property.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from random import Random

import msgspec

from dkv.notation import counted
from dkv_harness.bench.events import tables
from dkv_harness.bench.matrix import SHARE
from dkv_harness.results import statistics, wording
from dkv_harness.results.measurements import Cell, Figure, Loop, Sample
from dkv_harness.results.plots import Chart, Curves, Forest, Line, Point, RatioRow, Strip
from dkv_harness.results.recording import Recording
from dkv_harness.results.statistics import Interval, of_median, spread
from dkv_harness.results.wording import OURS, number

Systems = Mapping[str, Sequence[Sample]]


def rates(systems: Systems, where: str) -> str:
    """Return a chart subtitle that compares throughputs, or "" if dkv was not measured.

    An example is ``64 in flight: dkv does 18,300/s, 2.60 × etcd (JSON)``.
    """
    if OURS not in systems:
        return ""
    beside = []
    for peer in sorted(systems.keys() - {OURS}, key=wording.order):
        values = statistics.ratios(statistics.pairs(systems[OURS], systems[peer], statistics.rate))
        if values:
            beside.append(f"{number(values.median)} × {wording.style(peer).label}")
    ours = spread(map(statistics.rate, systems[OURS])).median
    return ", ".join([f"{where} {OURS} does {number(ours)}/s", *beside])


def shares(began: Mapping[str, float], ended: Mapping[str, float], where: str) -> str:
    """Return a chart subtitle that says how much of its throughput each system keeps from one size to another.

    An example is ``From 3 to 7 nodes dkv keeps 71% of its throughput, etcd (JSON) 65%``. ``began`` and ``ended`` map
    systems to their throughputs at the two sizes. Return "" if no system is in both.
    """
    labelled = [
        (wording.style(system).label, f"{statistics.ratio(ended[system], began[system]):.0%}")
        for system in sorted(began.keys() & ended.keys(), key=wording.order)
    ]
    if not labelled:
        return ""
    (name, share), *others = labelled
    return f"{where} {name} keeps {share} of its throughput" + "".join(f", {' '.join(each)}" for each in others)


def waits(by_rate: Mapping[int, Systems]) -> str:
    """Return a chart subtitle such as ``p99 at 2,000/s: dkv 9.11 ms, etcd (JSON) 21.3 ms``.

    It uses the request rate that was offered to the most systems, and the highest such rate if there are several.
    """
    rate = max(by_rate, key=lambda place: (len(by_rate[place]), place))
    latencies = [
        f"{wording.style(system).label} {number(spread(map(statistics.p99, samples)).median)} ms"
        for system, samples in sorted(by_rate[rate].items(), key=lambda item: wording.order(item[0]))
    ]
    return f"p99 at {rate:,}/s: {', '.join(latencies)}"


def ahead(intervals: Sequence[Interval], label: str) -> str:
    """Return a chart subtitle such as ``dkv is ahead of etcd (JSON) in 18 of 22 cells, behind in 2``."""
    won = sum(interval.is_above_one for interval in intervals)
    lost = sum(interval.is_below_one for interval in intervals)
    unclear = len(intervals) - won - lost
    parts = [f"ahead of {label} in {won} of {counted(len(intervals), 'cell')}", f"behind in {lost}"]
    parts += [f"no difference seen in {unclear}"] if unclear else []
    return f"{OURS} is {', '.join(parts)}"


BUSY = 64
"""The number of requests in flight for plots that show a single level of concurrency.

If this level was not measured, a chart's subtitle uses the nearest level that was.
"""

FOREST_ROWS_MAX = 60
"""The most rows of a forest plot that fit on a screen. The tables have the rest."""

Cells = Mapping[Cell, Systems]


def charts_of(recording: Recording, rng: Random) -> tuple[Chart, ...]:
    """Return every chart that the run has data for, in display order."""
    cells = statistics.by_cell(recording.samples)
    closed = {cell: systems for cell, systems in cells.items() if cell.loop is Loop.CLOSED}
    return (
        *_forests(closed, rng),
        *_by_connections(closed),
        *_tails(cells),
        *_offered(cells),
        *_grown(recording),
        *_strips(recording),
        *_sharding(recording),
        *tables.charts(recording.events),
    )


GROWN = {
    "rate-by-nodes": ("nodes", "as the cluster grows", " nodes"),
    "rate-by-keys": ("keys", "as the keys grow", " keys"),
}
"""The measurements that are taken at several cluster or store sizes, by name.

Each value is the field that varies, a phrase for the chart's title, and the field's unit.
"""


def _by_connections(cells: Cells) -> Iterator[Curves]:
    """Yield a chart of throughput against requests in flight, for each set of workloads that differ only in that."""
    groups: dict[Cell, dict[int, Systems]] = {}
    for cell, systems in cells.items():
        groups.setdefault(msgspec.structs.replace(cell, connections=0), {})[cell.connections] = systems
    for group, of in groups.items():
        if len(of) < 2:
            continue
        places = sorted(of)
        at = min(places, key=lambda place: abs(place - BUSY))
        yield Curves(
            f"throughput-{_stem(group)}",
            f"{_sentence(wording.work(group))}: throughput by requests in flight",
            rates(of[at], f"{at:,} in flight:"),
            f"requests in flight   ({_rest(group, 'connections')})",
            "operations/s",
            tuple((float(place), f"{place:,}") for place in places),
            _lines({place: of[place] for place in places}, statistics.rate),
        )


def _lines[T](of: Mapping[int, Mapping[str, Sequence[T]]], quantity: Callable[[T], float]) -> tuple[Line, ...]:
    systems = sorted({system for those in of.values() for system in those}, key=wording.order)
    return tuple(
        Line(
            system,
            tuple(
                Point(float(place), spread(map(quantity, those[system])))
                for place, those in of.items()
                if system in those
            ),
        )
        for system in systems
    )


def _tails(cells: Cells) -> Iterator[Curves]:
    """Yield charts of latency by percentile: for sets and gets under the default load, and for one fixed-rate workload.

    Of the fixed-rate (open-loop) workloads, the one that was measured on the most systems is chosen. The highest rate
    breaks a tie.
    """
    usual = [cell for cell in cells if cell.operation in ("set", "get") and cell.loop is Loop.CLOSED]
    usual = [cell for cell in usual if cell == msgspec.structs.replace(_usual(cell), connections=BUSY)]
    open_ones = [cell for cell in cells if cell.loop is Loop.OPEN]
    widest = max(open_ones, key=lambda cell: (len(cells[cell]), cell.offered_per_s), default=None)
    for cell in [*usual, *([widest] if widest else [])]:
        systems = {system: samples for system, samples in cells[cell].items() if any(one.completed for one in samples)}
        if not systems:
            continue
        lines = tuple(_tail(system, systems[system]) for system in sorted(systems, key=wording.order))
        is_open = cell.loop is Loop.OPEN
        loop = f"open loop, {cell.offered_per_s:,}/s offered" if is_open else "closed loop"
        said = ", ".join(f"{wording.style(line.system).label} {number(line.points[2].y.median)} ms" for line in lines)
        last = max([statistics.nines(99.9), *(place for line in lines for place, _ in line.curve[-1:])])
        ticks = tuple((statistics.nines(per_cent), name) for per_cent, name in statistics.TOLD)
        ticks += ((4.0, "p99.99"),) if last >= 4 else ()
        yield Curves(
            f"latency-{_stem(cell)}" + (f"-open-{cell.offered_per_s}" if cell.offered_per_s else ""),
            f"{_sentence(wording.work(cell))}: latency" + (", open loop" if is_open else ""),
            f"p99: {said}",
            f"percentile   ({loop}, {wording.pressure(cell)}, {_rest(cell, 'connections')}; "
            "lines: all rounds together)",
            "ms",
            ticks,
            lines,
            log_x=False,
            log_y=True,
        )


def _tail(system: str, samples: Sequence[Sample]) -> Line:
    rounds = [statistics.percentile_curve(sample) for sample in samples if sample.completed]
    points = tuple(Point(places[0][0], spread(ms for _, ms in places)) for places in zip(*rounds, strict=True))
    return Line(system, points, statistics.curve([sample for sample in samples if sample.completed]))


def _offered(cells: Cells) -> Iterator[Curves]:
    """Yield a chart of p99 latency against request rate, for each fixed-rate workload measured at two or more rates."""
    groups: dict[Cell, dict[int, Systems]] = {}
    for cell, systems in cells.items():
        if cell.loop is Loop.OPEN:
            groups.setdefault(msgspec.structs.replace(cell, offered_per_s=0), {})[cell.offered_per_s] = systems
    for group, of in groups.items():
        if len(of) < 2:
            continue
        places = {place: of[place] for place in sorted(of)}
        yield Curves(
            f"offered-{_stem(group)}",
            f"{_sentence(wording.work(group))}: p99 latency by offered load",
            waits(places),
            f"operations/s offered   (open loop, {_rest(group, 'offered_per_s')})",
            "ms",
            tuple((float(place), wording.short(place)) for place in places),
            _lines(places, statistics.p99),
            log_y=True,
        )


def _grown(recording: Recording) -> Iterator[Curves]:
    """Yield a chart of throughput against nodes or keys, for each measurement in GROWN that has several sizes."""
    for name, (axis, how, unit) in GROWN.items():
        of = {
            getattr(key, axis): systems
            for key, systems in statistics.by_figure(recording.figures).items()
            if key.name == name
        }
        if len(of) < 2:
            continue
        places = sorted(of)
        least, most = (
            {system: spread(figure.value for figure in those).median for system, those in of[place].items()}
            for place in (places[0], places[-1])
        )
        rest = msgspec.structs.replace(wording.USUAL, **{axis: 0})
        yield Curves(
            name,
            f"{_sentence(wording.work(rest))}: throughput {how}",
            shares(least, most, f"From {wording.short(places[0])} to {wording.short(places[-1])}{unit}"),
            f"{axis}   ({_rest(rest, axis)}; all sizes in turn)",
            "operations/s",
            tuple((float(place), wording.short(place)) for place in places),
            _lines({place: of[place] for place in places}, _value),
        )


def _value(figure: Figure) -> float:
    return figure.value


def _sharding(recording: Recording) -> Iterator[Chart]:
    figures = statistics.by_figure(recording.figures)
    for systems in (systems for key, systems in figures.items() if key.name == "cpu-64"):
        rows = tuple((system, spread(map(_value, systems[system]))) for system in sorted(systems))
        yield Strip("cpu", "CPU time per set", "All 5 nodes together, 64 clients", "µs", rows)
    if of := {key.nodes: systems for key, systems in figures.items() if key.name == "shared-rate"}:
        most = max(of)
        medians = [
            f"{wording.style(system).label} {number(spread(map(_value, of[most][system])).median)}/s"
            for system in sorted(of[most], key=wording.order)
        ]
        yield Curves(
            "growth",
            "Write throughput by cluster size, with equal CPU per node",
            f"With {most} nodes: {', '.join(medians)}",
            f"nodes   ({SHARE:.0%} of a core and 64 clients for each; all sizes in turn)",
            "sets per second",
            tuple((nodes, str(nodes)) for nodes in of),
            _lines(of, _value),
            log_x=False,
        )


def _forests(cells: Cells, rng: Random) -> Iterator[Forest]:
    """Yield a forest plot for each other system, with the ratio of dkv's throughput to that system's in each
    workload.
    """
    peers = sorted({system for systems in cells.values() for system in systems} - {OURS}, key=wording.order)
    for peer in peers:
        rows: list[RatioRow] = []
        for cell, systems in cells.items():
            values = statistics.ratios(statistics.pairs(systems.get(OURS, ()), systems.get(peer, ()), statistics.rate))
            if values:
                row = RatioRow(_row_label(cell), values, of_median(values.values, rng))
                rows.append(row)
        if rows:
            label = wording.style(peer).label
            yield Forest(
                f"ratios-{peer}",
                f"{OURS} against {label}: throughput ratio",
                ahead([row.interval for row in rows], label),
                f"{OURS} / {label}, median of the rounds' ratios",
                tuple(rows[:FOREST_ROWS_MAX]),
            )


WORDS = {"s": "seconds", "/s": "operations/s", "B": "bytes"}
"""Axis labels for units whose symbol alone would be hard to read."""


def _strips(recording: Recording) -> Iterator[Strip]:
    """Yield box plots of single-number measurements, such as failover times.

    A measurement gets a plot if several systems have it, or if it has enough values to show a distribution.
    """
    for key, systems in statistics.by_figure(recording.figures).items():
        if key.name in GROWN or systems.keys() & wording.SHARDING:
            continue  # They have charts of their own.
        if all(len(those) < statistics.ROUNDS_MIN for those in systems.values()):
            continue  # One or two values make no distribution; the table has them.
        rows = tuple(
            (system, spread(figure.value for figure in systems[system]))
            for system in sorted(systems, key=wording.order)
        )
        if len(rows) < 2 and rows[0][1].count < statistics.ROUNDS_WANTED:
            continue
        said = ", ".join(f"{wording.style(system).label} {number(found.median)} {key.unit}" for system, found in rows)
        size = counted(key.nodes, "node") + (f", {wording.short(key.keys)} keys" if key.keys else "")
        yield Strip(
            f"{key.name}-{key.nodes}-nodes" + (f"-{wording.short(key.keys)}-keys" if key.keys else ""),
            f"{_sentence(wording.figure_name(key.name).label)}, {size}",
            f"Median: {said}",
            f"{WORDS.get(key.unit, key.unit)}   (box: the middle half of the measurements; bar: their median)",
            rows,
        )


def _usual(cell: Cell) -> Cell:
    """Return a copy of the workload ``cell`` with the default value size, cluster size and key count, and no fixed
    rate.
    """
    return Cell(operation=cell.operation, target=cell.target, connections=cell.connections, level=cell.level)


def _row_label(cell: Cell) -> str:
    return ", ".join([f"{wording.work(cell)} · {wording.pressure(cell)}", *wording.unusual(cell)])


def _rest(cell: Cell, axis: str) -> str:
    """Describe the properties of the workload ``cell`` that stay constant in a chart, that is, all except ``axis``."""
    labels = [("connections", wording.pressure(cell)), ("value_bytes", wording.size(cell.value_bytes))]
    labels += [("nodes", f"{cell.nodes} nodes"), ("keys", f"{wording.short(cell.keys)} keys")]
    return ", ".join(words for name, words in labels if name != axis)


def _stem(cell: Cell) -> str:
    """Return the part of a chart's file name that identifies the cell. Default properties are omitted."""
    usual = _usual(cell)
    words = [*filter(None, (cell.level, cell.operation, cell.target))]
    words += [f"{cell.connections}c"] if cell.connections not in (0, BUSY) else []
    words += [f"{cell.value_bytes}b"] if cell.value_bytes not in (0, usual.value_bytes) else []
    words += [f"{cell.nodes}n"] if cell.nodes not in (0, usual.nodes) else []
    words += [f"{cell.keys}k"] if cell.keys not in (0, usual.keys) else []
    return "-".join(words)


def _sentence(words: str) -> str:
    return words[0].upper() + words[1:]
