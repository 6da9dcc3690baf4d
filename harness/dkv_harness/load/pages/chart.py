"""Draws a test's ``Timeline`` as SVG, with load, resource use and faults on a shared time axis. Pure."""

from __future__ import annotations

import math
import textwrap
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from html import escape

from dkv.notation import counted
from dkv_harness.load.counters.by_second import BySecond
from dkv_harness.load.counters.resources import Quantity
from dkv_harness.load.counters.timeline import Condition, Span, Timeline
from dkv_harness.results import wording
from dkv_harness.results.event_costs import Cost
from dkv_harness.runtime.node_names import by_number, listed

WIDTH = 1150
LEFT = 56
RIGHT = 1120
PANEL = 100
"""The height of a plot, in pixels."""
GAP = 44
"""The height of the space for a plot's title."""
TEXT = 20
"""The height of a line of text."""
BAR = 7
"""The height of an event's or condition's bar."""
CHARACTER = 8
"""A generous mean width of a label's characters, in pixels. Only the browser knows the true one."""
ALIKE_MAX = 5
"""If more nodes than this have the same fault, as in a rolling restart, they share one row."""
UPPER_PANELS = 2
"""The number of plots above the rows of events: request rate and latency."""
STEPS_MAX = 600
"""The most steps in a line of the chart. In a longer test, each step covers several seconds."""
GREEN = "var(--good)"
RED = "var(--bad)"
AMBER = "var(--warn)"
BLUE = "var(--p50)"
BROWN = "var(--p99)"
GREY = "var(--ink-3)"
FAINT = "var(--gone)"
GRID = "var(--line)"
NODE_COLOURS = (BLUE, BROWN, GREEN, "var(--fault)", "var(--ink)", "#cc79a7")
"""The colours of the nodes that use most. The others are FAINT, and only their tooltips name them."""
LATENCY = "Latency of successes, ms"
"""The title of the only plot with a logarithmic axis: an election takes a thousand times as long as a read."""
NODE_PANELS = {
    "Waiting for a core, % of the time": (Quantity.CORE_WAIT, 100),
    "Throttled, % of the time, summed over cores": (Quantity.THROTTLED, 100),
    "fsync, ms": (Quantity.FSYNC, 1e3),
    "Commit, ms": (Quantity.COMMIT, 1e3),
    "Peer round trip, ms": (Quantity.ROUND_TRIP, 1e3),
    "Event-loop lag, ms": (Quantity.LOOP_LAG, 1e3),
}
"""The title of each plot with a line for each node, its quantity, and the factor to its unit."""

Line = tuple[str, str, Mapping[int, float | None]]
"""A name, a colour and a value for each second. None leaves a gap."""


@dataclass(frozen=True, slots=True)
class Axis:
    """The time axis. ``seconds`` has every second in which the test ran."""

    seconds: range

    @property
    def steps(self) -> list[range]:
        """The seconds that each step of a line covers.

        The first and last second are left out: they are partial, and would look like a drop in the rate.
        """
        whole = self.seconds[1:-1]
        size = self.step_s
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
    legend = "Events are amber, faults red and shaded; point at a bar or a line for details."
    return f"Seconds since {began:%Y-%m-%d %H:%M:%S} UTC. {legend}"


def svg(timeline: Timeline, rows: Sequence[Cost] = ()) -> str:
    """Draw the chart. The timeline must have at least one poll of the cluster; ``rows`` is the table of events.

    Events and cluster conditions are drawn as bars directly below the rate and latency plots, above the other plots.
    """
    axis = Axis(range(min(timeline.users), max(timeline.users) + 1))
    panels = _panels(timeline, axis)
    events = [_cost_span(number, row) for number, row in enumerate(rows) if number and row.window.at_s]
    bars_top = UPPER_PANELS * (PANEL + GAP) + BAR
    bars, bars_bottom = _bar_rows(axis, bars_top, events, timeline.spans)
    bars_height = bars_bottom - bars_top + 2 * TEXT
    bottom = len(panels) * (PANEL + GAP) + bars_height
    # The opacity is set on the SVG group, so that overlapping faults are no darker than a single one.
    shades = "".join(_bar(axis, span, GAP, bottom - GAP) for span in timeline.spans if span.condition.is_fault)
    parts = [f'<g opacity=".08">{shades}</g>', *_ticks(axis, bottom)]
    parts += _ticks(axis, bars_bottom + BAR)  # the bottom axis is a screen away from the events
    for number, (title, lines) in enumerate(panels.items()):
        parts += _panel(axis, GAP + number * (PANEL + GAP) + (number >= UPPER_PANELS) * bars_height, title, lines)
    return _image("Load and faults over time", [*parts, bars], bottom)


def resources_svg(timeline: Timeline) -> str:
    """Draw what the nodes, Locust and other programs used and waited for. What was never seen has no plot."""
    axis = Axis(range(min(timeline.users), max(timeline.users) + 1))
    resources = timeline.resources
    steps = axis.steps

    def values(quantity: Quantity, factor: float, node: str = "") -> dict[int, float | None]:
        means = {step.start: resources.mean(quantity, step.start, step.stop, node) for step in steps}
        return {at_s: mean and factor * mean for at_s, mean in means.items()}

    panels: dict[str, list[Line]] = {
        "CPU, %": [
            ("a Locust process, of one core", BLUE, values(Quantity.LOCUST_CPU, 100)),
            ("other programs, of all cores", RED, values(Quantity.OTHER_PROGRAMS, 100)),
            ("stolen by the hypervisor", GREY, values(Quantity.STOLEN, 100)),
        ],
        "Locust's lateness, ms": [("mean", BLUE, values(Quantity.LOCUST_LATE, 1e3))],
    }
    colours = _colours(timeline.cores)
    for title, (quantity, factor) in NODE_PANELS.items():
        panels[title] = [(node, colour, values(quantity, factor, node)) for node, colour in colours.items()]
    parts: list[str] = []
    bottom = 0
    for title, lines in panels.items():
        if seen := [line for line in lines if any(value is not None for value in line[2].values())]:
            parts += _panel(axis, bottom + GAP, title, seen)
            bottom += GAP + PANEL
    return _image("Resources over time", [*parts, *_ticks(axis, bottom)], bottom)


def _image(label: str, parts: Sequence[str], bottom: int) -> str:
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {bottom + 28}" font-size="13" role="img" '
        'fill="var(--ink)" style="background:var(--panel);font-family:var(--sans)" '
        f'aria-label="{label}">{"".join(parts)}</svg>'
    )


def _bar_rows(axis: Axis, top: int, events: Sequence[Span], conditions: Sequence[Span]) -> tuple[str, int]:
    """Draw a row for each event and condition, with its whole label above its first bar. Also return where they end."""
    parts = []
    for colour, spans in [*((AMBER, [event]) for event in events), *(("", each) for each in _alike(conditions))]:
        labels = dict.fromkeys(span.condition.label for span in spans)
        nodes = sorted((each.partition(" ")[0].rstrip(":") for each in labels), key=by_number)
        label = spans[0].condition.label
        if len(labels) > 1:
            label = f"{listed(nodes)} {label.partition(' ')[2]}"
        lines = textwrap.wrap(label, int((RIGHT - LEFT) / CHARACTER))
        left = max(LEFT, min(axis.x(spans[0].from_s), RIGHT - CHARACTER * len(label)))
        parts += [_text(left, top + TEXT * number - 3, line, "start") for number, line in enumerate(lines, 1)]
        top += TEXT * len(lines) + BAR
        parts.append(f'<path d="M{LEFT} {top - BAR / 2}H{RIGHT}" stroke="{GRID}"/>')
        parts += [_bar(axis, span, top - BAR, BAR, colour) for span in spans]
    return "".join(parts), top


def _alike(spans: Sequence[Span]) -> list[list[Span]]:
    """Divide spans into rows, with the faults last. A node's fault has a label that begins with that node."""
    faults = {span.condition: span.condition.label.partition(" ")[2] for span in spans if span.condition.is_fault}
    counts = Counter(faults.values())
    rows = dict[str, list[Span]]()
    for span in sorted(spans, key=lambda span: span.condition.is_fault):
        fault = faults.get(span.condition, "")
        rows.setdefault(fault if counts[fault] > ALIKE_MAX else span.condition.label, []).append(span)
    return list(rows.values())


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
        rates[0][step.start] = succeeded / len(step)
        rates[1][step.start] = failed / len(step)
        for per_cent, values in latencies.items():
            values[step.start] = percentiles_ms[per_cent]
    panels: dict[str, list[Line]] = {
        "Requests per second": [("succeeded", GREEN, rates[0]), ("failed", RED, rates[1])],
        LATENCY: [("p50", BLUE, latencies[50]), ("p99", BROWN, latencies[99]), ("longest", GREY, latencies[100])],
        "Users": [
            ("running", BLUE, _means(axis, lambda step: [timeline.users[at] for at in step if at in timeline.users]))
        ],
    }
    if timeline.cores:
        panels["CPU, % of a core"] = _by_node(axis, timeline.cores, 100)
        panels["Memory, MiB"] = _by_node(axis, timeline.memory_bytes, 2**-20)
    answered = {step.start: timeline.shares.during(step) for step in axis.steps}
    if any(answered.values()):
        busiest = {
            at: 100 * max(each.values()) / each.total() if each.total() else None for at, each in answered.items()
        }
        panels["Share of the requests, %"] = [("busiest node", BLUE, busiest)]
    return panels


def _by_node(axis: Axis, nodes: Mapping[str, BySecond], factor: float) -> list[Line]:
    return [(node, colour, _means(axis, nodes[node].during, factor)) for node, colour in _colours(nodes).items()]


def _colours(nodes: Mapping[str, BySecond]) -> dict[str, str]:
    busiest = sorted(nodes, key=lambda node: -nodes[node].total())[: len(NODE_COLOURS)]
    colours = dict(zip(sorted(busiest, key=by_number), NODE_COLOURS, strict=False))
    return colours | {node: FAINT for node in nodes if node not in colours}


def _means(axis: Axis, during: Callable[[range], Sequence[float]], factor: float = 1) -> dict[int, float | None]:
    known = {step.start: during(step) for step in axis.steps}
    return {at: factor * sum(those) / len(those) if those else None for at, those in known.items()}


def _panel(axis: Axis, top: int, title: str, lines: list[Line]) -> Iterator[str]:
    ticks, share_of = _scale([value for _, _, values in lines for value in values.values() if value], title == LATENCY)
    named = [(name, colour) for name, colour, _ in lines if colour != FAINT]
    named += [(counted(others, "other"), GREY)] if (others := len(lines) - len(named)) else []
    legend = "".join(f'<tspan dx="16" fill="{colour}">— {escape(name)}</tspan>' for name, colour in named)
    yield f'<text x="{LEFT}" y="{top - 10}"><tspan font-weight="bold">{title}</tspan>{legend}</text>'
    for tick in ticks:
        y = top + PANEL * (1 - share_of(tick))
        yield f'<path d="M{LEFT} {y:.1f}H{RIGHT}" stroke="{GRID}"/>' + _text(LEFT - 8, y + 4, wording.short(tick))
    for name, colour, values in reversed(lines):  # The first lies on top, so "longest" never hides p99.
        steps = []
        pen = "M"
        for at, value in values.items():
            if value is not None:
                end_s = min(at + axis.step_s, axis.seconds[-1])
                steps.append(f"{pen}{axis.x(at)} {top + PANEL * (1 - share_of(value)):.1f}H{axis.x(end_s)}")
            pen = "M" if value is None else "L"
        style = f'fill="none" stroke="{colour}" stroke-width="{1 if colour in (GREY, FAINT) else 2}"'
        yield f'<path d="{"".join(steps)}" {style}><title>{escape(name)}</title></path>'


def _scale(values: Sequence[float], is_logarithmic: bool) -> tuple[list[float], Callable[[float], float]]:
    """Choose a y axis for positive ``values``. Return its ticks, and a function from a value to its height, 0 to 1."""
    if is_logarithmic and values:
        low, high = math.floor(math.log10(min(values))), math.floor(math.log10(max(values))) + 1
        ticks = [10.0**power for power in range(low, high + 1)]
        return ticks, lambda value: (math.log10(max(value, ticks[0])) - low) / (high - low)
    most = _round_up(max(values, default=0))
    return [0, most / 2, most], lambda value: value / most


def _ticks(axis: Axis, bottom: int) -> Iterator[str]:
    yield f'<path d="M{LEFT} {bottom}H{RIGHT}" stroke="{GREY}"/>'
    for at in axis.seconds[:: _round_up(len(axis.seconds) / 12)]:
        yield f'<path d="M{axis.x(at)} {bottom}v5" stroke="{GREY}"/>'
        yield _text(axis.x(at), bottom + 20, f"{at - axis.seconds.start} s", "middle")


def _bar(axis: Axis, span: Span, top: int, height: int, colour: str = "") -> str:
    left = axis.x(span.from_s)
    zero_s = axis.seconds.start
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
