"""Builds the plots of a curve. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import product

from dkv_harness.measure import tables
from dkv_harness.measure.factors import FACTORS, Value
from dkv_harness.measure.figures import CLUSTER, Curve, Row
from dkv_harness.measure.files import SEARCH
from dkv_harness.results import statistics, wording
from dkv_harness.results.plots import Curves, Line, Panels, Point

LOG_RANGE_MIN = 16
"""An axis is logarithmic if its greatest value is this many times its least."""
LABEL_GAP_MIN = 0.06
"""The share of a full-width axis that a tick's label needs."""
KINDS = {wording.READS: "read_", wording.WRITES: "write_", wording.ALL: ""}
"""The prefix of each kind's columns."""
PERCENTILES = {"p50": "Median latency", "p99": "p99 latency"}
PER_S = "requests per second"
EVENT_PANELS = {
    "stall_ms": "longest stall, ms",
    "recovery_ms": "time to recover, ms",
    "command_ms": "time of the command, ms",
}
EVENT_LINES_MAX = 4
"""The most events in one picture. The commands of more would not fit its legend."""


class _Axis:
    """The x axis. Numbers stand at their values, and anything else evenly spaced in the order of ``--vary``."""

    def __init__(self, rows: Sequence[Row]) -> None:
        values = list(dict.fromkeys(row.variant.values[0] for row in rows))
        self.places = {value: value.number for value in values if value.number is not None}
        if len(self.places) < len(values):
            self.places = {value: place for place, value in enumerate(values)}
        least = min(self.places.values())
        self.is_logarithmic = least > 0 and max(self.places.values()) >= LOG_RANGE_MIN * least
        self._failed = {row.variant.values[0] for row in rows if row.failures}

    def ticks(self, panels: int = 1) -> tuple[tuple[float, str], ...]:
        """Return a tick for each value. One that is too close to the last label gets none, unless it has failed."""
        scaled = {value: math.log(at) if self.is_logarithmic else at for value, at in self.places.items()}
        gap = panels * LABEL_GAP_MIN * (max(scaled.values()) - min(scaled.values()))
        ticks = []
        free_from = -math.inf
        for value in sorted(scaled, key=scaled.__getitem__):
            label = ""
            if scaled[value] >= free_from:
                label = value.label
                free_from = scaled[value] + gap
            if value in self._failed:
                label += "\nFAILED"
            ticks.append((self.places[value], label))
        return tuple(ticks)


def charts(curve: Curve) -> list[Curves]:
    """Return the plots that have a point."""
    return [chart for chart in _charts(curve) if chart.lines]


def _charts(curve: Curve) -> Iterator[Curves]:
    axis = _Axis(curve.rows)
    factor = curve.factors[0]
    rounds = f"{tables.pace(curve)}. Medians and ranges of the rounds."

    def chart(stem: str, title: str, unit: str, lines: Sequence[Line], finding: str = rounds) -> Curves:
        drawn = tuple(line for line in lines if line.points)
        finding += _legend_of_doubts(drawn)
        x_label = FACTORS[factor].axis or factor
        return Curves(stem, f"{title} by {factor}", finding, x_label, unit, axis.ticks(), drawn, axis.is_logarithmic)

    if curve.rate_per_s is None:
        yield chart("rate", "Throughput", PER_S, _lines(curve, axis, "rate_per_s"))
    yield chart("limit", "Maximum throughput", PER_S, _lines(curve, axis, SEARCH), _searches(curve))
    for percentile, title in PERCENTILES.items():
        by_kind = {kind: _lines(curve, axis, f"{prefix}{percentile}_ms", kind) for kind, prefix in KINDS.items()}
        if len(curve.factors) == 1:
            yield chart(percentile, title, "ms", [line for (line,) in by_kind.values()])
        else:
            for kind, prefix in KINDS.items():
                yield chart(prefix.replace("_", "-") + percentile, f"{title} of {kind}", "ms", by_kind[kind])
    yield chart("stall", "Longest stall", "ms", _lines(curve, axis, "stall_ms"))


def _lines(curve: Curve, axis: _Axis, column: str, name: str = wording.ALL) -> list[Line]:
    """Return a line for each value of the second factor, or else one line called ``name``."""
    if len(curve.factors) == 1:
        return [Line(name, _points(curve.rows, axis, column))]
    series: dict[Value, list[Row]] = {}
    for row in curve.rows:
        series.setdefault(row.variant.values[1], []).append(row)
    lines = []
    for (value, rows), style in zip(series.items(), wording.SERIES_STYLES, strict=False):
        lines.append(Line(value.title, _points(rows, axis, column), style=replace(style, label=value.title)))
    return lines


def _points(rows: Sequence[Row], axis: _Axis, column: str) -> tuple[Point, ...]:
    points = []
    for row in rows:
        place = axis.places[row.variant.values[0]]
        if column != SEARCH:
            if values := row.spread(column):
                points.append(Point(place, values, row.is_affected(column)))
        elif row.limit_per_s:
            is_doubtful = row.is_limit_affected or row.bottleneck != CLUSTER
            points.append(Point(place, statistics.spread([row.limit_per_s]), is_doubtful))
    return tuple(sorted(points, key=lambda point: point.x))


def _legend_of_doubts(lines: Sequence[Line]) -> str:
    return " Hollow: in doubt." if any(point.is_doubtful for line in lines for point in line.points) else ""


def _searches(curve: Curve) -> str:
    causes = " and ".join(dict.fromkeys(row.bottleneck for row in curve.rows if row.bottleneck))
    return f"With {tables.requirement(curve)}; limited by {causes or 'an unknown cause'}."


def overview(curve: Curve, title: str) -> Panels:
    """Return throughput and latency as one picture."""
    headings = {"rate": PER_S, "limit": f"limit, {PER_S}"}
    if len(curve.factors) == 1:
        headings |= {"p50": "p50, ms", "p99": "p99, ms"}
    else:
        headings |= {"read-p50": "p50 of reads, ms", "write-p50": "p50 of writes, ms"}
    chosen = [chart for chart in charts(curve) if chart.stem in headings]
    ticks = _Axis(curve.rows).ticks(len(chosen))
    panels = tuple(replace(chart, y_label=headings[chart.stem], ticks=ticks) for chart in chosen)
    finding = f"Latency {tables.pace(curve).lower()}."
    if any(row.limit_per_s for row in curve.rows):
        finding = f"{_searches(curve)} {finding}"
    finding += _legend_of_doubts([line for panel in panels for line in panel.lines])
    return Panels("overview", title, finding, curve.factors[0], panels)


def of_events(curve: Curve) -> Iterator[Panels]:
    """Yield each event's stall and recovery. Further events, and each value of a second factor, get more pictures."""
    numbers = list(curve.events)
    parts = [numbers[first : first + EVENT_LINES_MAX] for first in range(0, len(numbers), EVENT_LINES_MAX)]
    second_values = dict.fromkeys(row.variant.values[1:] for row in curve.rows)
    for place, (values, part) in enumerate(product(second_values, parts), 1):
        rows = [row for row in curve.rows if row.variant.values[1:] == values]
        panels = tuple(_event_panel(curve, rows, part, column) for column in EVENT_PANELS)
        lines = [line for panel in panels for line in panel.lines]
        title = ", ".join(
            [f"What each event costs the clients, by {curve.factors[0]}", *(each.title for each in values)]
        )
        finding = f"{tables.pace(curve)}. Medians and ranges of the rounds.{_legend_of_doubts(lines)}"
        if any(math.isinf(point.y.high) for line in lines for point in line.points):
            finding += " No mark: endless."
        if any(line.points for line in lines):
            yield Panels("events" if place == 1 else f"events-{place}", title, finding, panels[0].x_label, panels)


def _event_panel(curve: Curve, rows: Sequence[Row], numbers: Sequence[int], column: str) -> Curves:
    axis = _Axis(rows)
    lines = []
    for number, style in zip(numbers, wording.SERIES_STYLES, strict=False):
        points = [
            Point(axis.places[row.variant.values[0]], values, row.is_affected("stall_ms"))
            for row in rows
            if (values := row.event_spread(number, column))
        ]
        points.sort(key=lambda point: point.x)
        label = f"{number}. {curve.events[number]}"
        lines.append(Line(label, tuple(points), style=replace(style, label=label)))
    x_label = FACTORS[curve.factors[0]].axis or curve.factors[0]
    ticks = axis.ticks(len(EVENT_PANELS))
    return Curves(column, "", "", x_label, EVENT_PANELS[column], ticks, tuple(lines), axis.is_logarithmic)
