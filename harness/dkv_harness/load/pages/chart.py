"""Draws a test's ``Timeline`` as SVG, with load, resource use and faults on a shared time axis. Pure."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from html import escape

from dkv.notation import counted
from dkv_harness.load.counters.by_second import BySecond
from dkv_harness.load.counters.resources import Quantity
from dkv_harness.load.counters.timeline import Timeline
from dkv_harness.load.pages import lanes, marks
from dkv_harness.load.pages.drawing import (
    BLUE,
    BROWN,
    CHARACTER,
    FAINT,
    GREEN,
    GREY,
    GRID,
    LEFT,
    PURPLE,
    RED,
    RIGHT,
    WIDTH,
    Axis,
    bar,
    text,
)
from dkv_harness.results import wording
from dkv_harness.results.event_result import EventResult
from dkv_harness.results.stalls_by_name import NAME_CHARACTERS_MAX
from dkv_harness.runtime.node_names import by_number

PANEL = 100
GAP = 44
"""The height of a plot, and of the space for its title, in pixels."""
LOW_PANEL = 48
LOW_GAP = 26
"""The height of a plot, and of the space for its title, in the main chart, in pixels.

They are small because that chart shares the first screen with Locust's statistics.
"""
TEXT = 14
"""The minimum distance between two labels of a y axis, in pixels."""
TITLE_RISE = 9
"""How far a title is above its plot."""
NODE_COLOURS = (BLUE, BROWN, GREEN, PURPLE, "var(--ink)", "#cc79a7")
"""The colours of the nodes with the highest resource usage.

All other nodes are drawn in the colour FAINT, and are named only in tooltips.
"""
LATENCY = "Latency of successes"
"""The title of the latency plot.

That plot and the BY_NAME plot have a logarithmic axis, because an election takes a thousand times as long as a read.
"""
BY_NAME = "Longest latency by name"
NAMES_PANEL = 64
"""The height of the BY_NAME plot in pixels. Its lines may lie several powers of ten apart."""
NODE_PANELS = {
    "Waiting for a core, % of the time": (Quantity.CORE_WAIT, 100),
    "Throttled, % of the time, summed over cores": (Quantity.THROTTLED, 100),
    "fsync, ms": (Quantity.FSYNC, 1e3),
    "Commit, ms": (Quantity.COMMIT, 1e3),
    "Peer round trip, ms": (Quantity.ROUND_TRIP, 1e3),
    "Event-loop lag, ms": (Quantity.LOOP_LAG, 1e3),
}
"""The plots that have one line for each node: maps each title to the quantity and the factor to the plot's unit."""

Line = tuple[str, str, Mapping[int, float | None]]
"""A name, a colour and a value for each second. None leaves a gap."""


def caption(timeline: Timeline) -> str:
    """Return the text that explains the chart."""
    began = datetime.fromtimestamp(min(timeline.users), UTC)
    return (
        f"Seconds since {began:%Y-%m-%d %H:%M:%S} UTC. The numbers are those of the table of events, and the line "
        "below one lasts until its recovery. Times with a fault are shaded. With several groups, the leader is that "
        "of group 1. Point at a mark, a bar or a line for details."
    )


def svg(timeline: Timeline, rows: Sequence[EventResult] = ()) -> str:
    """Draw throughput, latency, the events as numbered marks, and a lane for each node. The height has a limit.

    The timeline must have at least one poll of the cluster; ``rows`` is the table of events.
    """
    shown = lanes.of_timeline(timeline)
    axis = _axis(timeline, shown)
    events = marks.events_of(rows)
    parts: list[str] = []
    bottom = 0
    for title, lines in _request_panels(timeline, axis).items():
        height = NAMES_PANEL if title == BY_NAME else LOW_PANEL
        parts += _panel(axis, bottom + LOW_GAP, title, lines, height)
        bottom += LOW_GAP + height
    if shown or events:
        bottom += LOW_GAP
        parts.append(_title(axis, bottom, "Nodes", lanes.LEGEND, "■"))
        parts.append(marks.latest(events, bottom - TITLE_RISE))
    if events:
        parts += marks.draw(axis, bottom - 4, events)
        bottom += marks.HEIGHT - 4
    parts += lanes.draw(axis, bottom, shown)
    bottom += lanes.HEIGHT * len(shown)
    behind = [_shades(axis, timeline, LOW_GAP, bottom), marks.guides(axis, LOW_GAP, bottom, events)]
    return _image("Load and faults over time", [*behind, *parts, *_ticks(axis, bottom)], bottom)


def all_lanes_svg(timeline: Timeline) -> str:
    """Draw a lane for each node, or return "" if the main chart has them all."""
    every = lanes.of_timeline(timeline, nodes_max=None)
    if len(every) == len(lanes.of_timeline(timeline)):
        return ""
    axis = _axis(timeline, every)
    bottom = LOW_GAP + lanes.HEIGHT * len(every)
    parts = [_title(axis, LOW_GAP, "All nodes", lanes.LEGEND, "■"), *lanes.draw(axis, LOW_GAP, every)]
    return _image("All nodes over time", [*parts, *_ticks(axis, bottom)], bottom)


def usage_svg(timeline: Timeline) -> str:
    """Draw the number of users, each node's CPU and memory, and the busiest node's share of the requests."""
    axis = _axis(timeline)
    parts: list[str] = []
    bottom = 0
    for title, lines in _usage_panels(timeline, axis).items():
        parts += _panel(axis, bottom + GAP, title, lines)
        bottom += GAP + PANEL
    shades = _shades(axis, timeline, GAP, bottom)
    return _image("Users, CPU and memory over time", [shades, *parts, *_ticks(axis, bottom)], bottom)


def resources_svg(timeline: Timeline) -> str:
    """Draw the resource usage and waiting times of the nodes, Locust and other programs.

    A quantity that was never measured gets no plot.
    """
    axis = _axis(timeline)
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


def _axis(timeline: Timeline, named: Sequence[lanes.Lane] = ()) -> Axis:
    """Return the test's time axis, with room at its left for the names of these lanes."""
    left = max([LEFT, *(CHARACTER * (len(lane.short_name) + 1) for lane in named)])
    return Axis(range(min(timeline.users), max(timeline.users) + 1), left)


def _shades(axis: Axis, timeline: Timeline, top: int, bottom: int) -> str:
    """Shade the periods in which the cluster had a fault.

    The opacity is set on the SVG group, so that overlapping faults are no darker than a single fault.
    """
    faults = [span for span in timeline.spans if span.condition.is_fault]
    return f'<g opacity=".08">{"".join(bar(axis, span, top, bottom - top, RED) for span in faults)}</g>'


def _image(label: str, parts: Sequence[str], bottom: int) -> str:
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {bottom + 26}" font-size="13" role="img" '
        'fill="var(--ink)" style="background:var(--panel);font-family:var(--sans)" '
        f'aria-label="{label}">{"".join(parts)}</svg>'
    )


def _request_panels(timeline: Timeline, axis: Axis) -> dict[str, list[Line]]:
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
    }
    if by_name := timeline.by_name.shown():
        lines: list[Line] = [
            (wording.truncated(name, NAME_CHARACTERS_MAX), colour, _longest(axis, seconds))
            for (name, seconds), colour in zip(by_name.items(), NODE_COLOURS, strict=False)
        ]
        panels[BY_NAME] = [line for line in lines if any(line[2].values())]  # A name may come only before the chart.
    return panels


def _longest(axis: Axis, seconds: BySecond) -> dict[int, float | None]:
    return {step.start: max(seconds.during(step), default=None) for step in axis.steps}


def _usage_panels(timeline: Timeline, axis: Axis) -> dict[str, list[Line]]:
    panels: dict[str, list[Line]] = {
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


def _title(axis: Axis, top: int, title: str, named: Sequence[tuple[str, str]], sign: str = "—") -> str:
    """Draw the title of the plot that begins at ``top``, and the name of each of its colours."""
    legend = "".join(f'<tspan dx="16" fill="{colour}">{sign} {escape(name)}</tspan>' for name, colour in named)
    return f'<text x="{axis.left}" y="{top - TITLE_RISE}"><tspan font-weight="bold">{title}</tspan>{legend}</text>'


def _panel(axis: Axis, top: int, title: str, lines: list[Line], height: int = PANEL) -> Iterator[str]:
    is_latency = title in (LATENCY, BY_NAME)
    ticks, share_of = _scale([value for _, _, values in lines for value in values.values() if value], is_latency)
    named = [(name, colour) for name, colour, _ in lines if colour != FAINT]
    named += [(counted(others, "other"), GREY)] if (others := len(lines) - len(named)) else []
    yield _title(axis, top, title, named)
    labelled = ticks[:: -math.ceil(TEXT * (len(ticks) - 1) / height)]  # From the top, as many as have room.
    for tick in ticks:
        y = top + height * (1 - share_of(tick))
        yield f'<path d="M{axis.left} {y:.1f}H{RIGHT}" stroke="{GRID}"/>'
        if tick in labelled:
            yield text(axis.left - 8, y + 4, wording.short_duration(tick) if is_latency else wording.short(tick))
    for name, colour, values in reversed(lines):  # The first lies on top, so "longest" never hides p99.
        steps = []
        pen = "M"
        for at, value in values.items():
            if value is not None:
                end_s = min(at + axis.step_s, axis.seconds[-1])
                steps.append(f"{pen}{axis.x(at)} {top + height * (1 - share_of(value)):.1f}H{axis.x(end_s)}")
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
    yield f'<path d="M{axis.left} {bottom}H{RIGHT}" stroke="{GREY}"/>'
    for at in axis.seconds[:: _round_up(len(axis.seconds) / 12)]:
        yield f'<path d="M{axis.x(at)} {bottom}v5" stroke="{GREY}"/>'
        yield text(axis.x(at), bottom + 19, f"{at - axis.seconds.start} s", "middle")


def _round_up(value: float) -> int:
    """Round up to the next of 1, 2, 5, 10, 20, 50 and so on."""
    power: int = 10 ** math.floor(math.log10(max(value, 1)))
    return next(factor * power for factor in (1, 2, 5, 10) if factor * power >= value)
