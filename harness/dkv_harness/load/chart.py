"""Draws a test's ``Timeline`` as one SVG, with load, resource use and faults on a shared time axis. Pure."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from html import escape
from itertools import cycle

from dkv_harness.load.timeline import Condition, Span, Timeline
from dkv_harness.measures import wording
from dkv_harness.measures.event_costs import Cost

WIDTH, LEFT, RIGHT = 1150, 250, 1130
PANEL, GAP, LANE = 100, 44, 22
"""Heights in pixels: PANEL of a plot, GAP of the space for its title, and LANE of an event's or condition's row."""
LABEL_CHARACTERS_MAX = 36
UPPER_PANELS = 2
"""The number of plots above the rows of events: request rate and latency."""
STEPS_MAX = 600
"""The most steps in a line of the chart. In a longer test, each step covers several seconds."""
LEGEND_MAX = 6
"""The most line names shown beside a plot's title. Every line also has its name as a tooltip."""
GREEN, RED, BLUE, AMBER, GRID = "#15803d", "#dc2626", "#2563eb", "#b45309", "#d4d4d8"
NODE_COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#946200", "#56b4e9", "#4d4d4d")
LATENCY = "Latency of successes, ms"
"""The title of the only plot with a logarithmic axis: an election takes a thousand times as long as a read."""

Line = tuple[str, str, Mapping[int, float | None]]
"""A name, a colour and a value for each second. None leaves a gap."""


@dataclass(frozen=True, slots=True)
class Axis:
    """The time axis. ``seconds`` has every wall-clock second in which the test ran."""

    seconds: range

    @property
    def steps(self) -> list[range]:
        """The seconds that each step of a line covers.

        The first and last second are left out: they are partial, and would look like a drop in the rate.
        """
        whole, size = self.seconds[1:-1], self.step_s
        return [whole[first : first + size] for first in range(0, len(whole), size)]

    @property
    def step_s(self) -> int:
        return math.ceil(len(self.seconds) / STEPS_MAX)

    def x(self, time_s: float) -> float:
        """Return the horizontal position of a time, in pixels."""
        return round(LEFT + (RIGHT - LEFT) * (time_s - self.seconds.start) / len(self.seconds), 1)


def caption(timeline: Timeline) -> str:
    """Return the text to show above the chart."""
    began = datetime.fromtimestamp(min(timeline.users), UTC)
    legend = "Events are brown, faults red and shaded; point at a bar or a line for details."
    return f"Seconds since {began:%Y-%m-%d %H:%M:%S} UTC. {legend}"


def svg(timeline: Timeline, rows: Sequence[Cost] = ()) -> str:
    """Draw the chart. The timeline must have at least one poll of the cluster; ``rows`` is the table of events.

    Events and cluster conditions are drawn as bars directly below the rate and latency plots, above the other plots.
    """
    axis = Axis(range(min(timeline.users), max(timeline.users) + 1))
    panels = _panels(timeline, axis)
    spans = [_cost_span(number, row) for number, row in enumerate(rows) if number and row.window.at_s]
    events = [span.condition for span in spans]
    lanes = events + sorted(dict.fromkeys(span.condition for span in timeline.spans), key=lambda each: each.is_fault)
    spans += timeline.spans
    lanes_top, lanes_height = UPPER_PANELS * (PANEL + GAP) + LANE, (len(lanes) + 2) * LANE
    bottom = len(panels) * (PANEL + GAP) + lanes_height
    # The opacity is set on the SVG group, so that overlapping faults are no darker than a single one.
    shades = "".join(_bar(axis, span, GAP, bottom - GAP) for span in timeline.spans if span.condition.is_fault)
    parts = [f'<g opacity=".08">{shades}</g>', *_ticks(axis, bottom)]
    parts += _ticks(axis, lanes_top + len(lanes) * LANE - 5)  # the bottom axis is a screen away from the events
    for number, (title, lines) in enumerate(panels.items()):
        parts += _panel(axis, GAP + number * (PANEL + GAP) + (number >= UPPER_PANELS) * lanes_height, title, lines)
    for number, lane in enumerate(lanes):
        top, colour = lanes_top + number * LANE, AMBER if number < len(events) else ""
        label = lane.label if len(lane.label) <= LABEL_CHARACTERS_MAX else lane.label[: LABEL_CHARACTERS_MAX - 1] + "…"
        parts.append(_text(LEFT - 8, top + 12, label))
        parts += [_bar(axis, span, top, LANE - 7, colour) for span in spans if span.condition == lane]
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {bottom + 28}" font-size="13" role="img" '
        'font-family="system-ui, sans-serif" style="background:#fff" aria-label="Load and faults over time">'
        f"{''.join(parts)}</svg>"
    )


def _cost_span(number: int, row: Cost) -> Span:
    """Return an event's span: from its command, or a request under way that it delayed, until latency recovered."""
    window = row.window
    from_s = min(row.disturbed_from_s or math.inf, window.at_s)
    recovered_s = min(window.at_s + (row.recovery_ms or 0) / 1e3, window.to_s or math.inf)
    return Span(Condition(f"{number}. {window.title}"), from_s, max(from_s, window.done_s, recovered_s))


def _panels(timeline: Timeline, axis: Axis) -> dict[str, list[Line]]:
    rates: tuple[dict[int, float], ...] = ({}, {})
    latencies: dict[float, dict[int, float | None]] = {50: {}, 99: {}, 100: {}}
    for step in axis.steps:
        succeeded, failed, percentiles_ms = timeline.figures(step)
        rates[0][step.start], rates[1][step.start] = succeeded / len(step), failed / len(step)
        for per_cent, values in latencies.items():
            values[step.start] = percentiles_ms[per_cent]
    panels: dict[str, list[Line]] = {
        "Requests per second": [("succeeded", GREEN, rates[0]), ("failed", RED, rates[1])],
        LATENCY: [("p50", BLUE, latencies[50]), ("p99", AMBER, latencies[99]), ("longest", "#71717a", latencies[100])],
        "Users": [("running", BLUE, _means(axis, timeline.users))],
    }
    if timeline.cores:
        panels["Processor time, % of a core"] = _by_node(axis, timeline.cores, 100)
        panels["Memory, MiB"] = _by_node(axis, timeline.memory_bytes, 2**-20)
    if timeline.shares.seconds:
        busiest = {at: 100 * max(each.values()) / each.total() for at, each in timeline.shares.seconds.items()}
        panels["Share of the requests, %"] = [("busiest node", AMBER, _means(axis, busiest))]
    return panels


def _by_node(axis: Axis, nodes: Mapping[str, Mapping[int, float]], factor: float) -> list[Line]:
    coloured = zip(sorted(nodes), cycle(NODE_COLOURS), strict=False)
    return [(node, colour, _means(axis, nodes[node], factor)) for node, colour in coloured]


def _means(axis: Axis, values: Mapping[int, float], factor: float = 1) -> dict[int, float | None]:
    known = {step.start: [values[at] for at in step if at in values] for step in axis.steps}
    return {at: factor * sum(those) / len(those) if those else None for at, those in known.items()}


def _panel(axis: Axis, top: int, title: str, lines: list[Line]) -> Iterator[str]:
    marks, share_of = _scale([value for _, _, values in lines for value in values.values() if value], title == LATENCY)
    named = lines[:LEGEND_MAX]
    legend = "".join(f'<tspan dx="16" fill="{colour}">— {escape(name)}</tspan>' for name, colour, _ in named)
    legend += " …" if len(named) < len(lines) else ""
    yield f'<text x="{LEFT}" y="{top - 10}"><tspan font-weight="bold">{title}</tspan>{legend}</text>'
    for mark in marks:
        y = top + PANEL * (1 - share_of(mark))
        yield f'<path d="M{LEFT} {y:.1f}H{RIGHT}" stroke="{GRID}"/>' + _text(LEFT - 8, y + 4, wording.short(mark))
    for name, colour, values in lines:
        steps, pen = [], "M"
        for at, value in values.items():
            if value is not None:
                end_s = min(at + axis.step_s, axis.seconds[-1])
                steps.append(f"{pen}{axis.x(at)} {top + PANEL * (1 - share_of(value)):.1f}H{axis.x(end_s)}")
            pen = "M" if value is None else "L"
        style = f'fill="none" stroke="{colour}" stroke-width="2"'
        yield f'<path d="{"".join(steps)}" {style}><title>{escape(name)}</title></path>'


def _scale(values: Sequence[float], is_logarithmic: bool) -> tuple[list[float], Callable[[float], float]]:
    """Choose a y axis for positive ``values``. Return its ticks, and a function from a value to its height, 0 to 1."""
    if is_logarithmic and values:
        low, high = math.floor(math.log10(min(values))), math.floor(math.log10(max(values))) + 1
        marks = [10.0**power for power in range(low, high + 1)]
        return marks, lambda value: (math.log10(max(value, marks[0])) - low) / (high - low)
    most = _round_up(max(values, default=0))
    return [0, most / 2, most], lambda value: value / most


def _ticks(axis: Axis, bottom: int) -> Iterator[str]:
    yield f'<path d="M{LEFT} {bottom}H{RIGHT}" stroke="#71717a"/>'
    for at in axis.seconds[:: _round_up(len(axis.seconds) / 12)]:
        yield f'<path d="M{axis.x(at)} {bottom}v5" stroke="#71717a"/>'
        yield _text(axis.x(at), bottom + 20, f"{at - axis.seconds.start} s", "middle")


def _bar(axis: Axis, span: Span, top: int, height: int, colour: str = "") -> str:
    left, zero_s = axis.x(span.from_s), axis.seconds.start
    title = f"{escape(span.condition.label)}: {span.when(zero_s)}"
    return (
        f'<rect x="{left}" y="{top}" width="{max(axis.x(span.to_s) - left, 4):.1f}" height="{height}" '
        f'fill="{colour or (RED if span.condition.is_fault else GREEN)}"><title>{title}</title></rect>'
    )


def _text(x: float, y: float, text: str, anchor: str = "end") -> str:
    return f'<text x="{x}" y="{y:.1f}" text-anchor="{anchor}">{escape(text)}</text>'


def _round_up(value: float) -> int:
    """Round up to the next of 1, 2, 5, 10, 20, 50 and so on."""
    power: int = 10 ** math.floor(math.log10(max(value, 1)))
    return next(factor * power for factor in (1, 2, 5, 10) if factor * power >= value)
