"""A timeline as a section of Locust's HTML report: one SVG, in which load and faults share the time axis. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from html import escape

from dkv_harness.bench.load.timeline import Second, Span, Timeline

MARK = 'id="dkv-timeline"'
WIDTH, LEFT, RIGHT = 1150, 250, 1130
PANEL, GAP, LANE = 100, 44, 22
"""Heights in pixels: of a plot, of the room for its title, and of a condition's row."""
LABEL_CHARACTERS_MAX = 36
GREEN, RED, BLUE, AMBER, GRID = "#15803d", "#dc2626", "#2563eb", "#b45309", "#d4d4d8"

Line = tuple[str, str, Mapping[int, float | None]]
"""A name, a colour and a value for each second. None leaves a gap."""


@dataclass(frozen=True, slots=True)
class Axis:
    """The whole seconds that the run touched."""

    seconds: range

    def x(self, time_s: float) -> float:
        """Where that time lies."""
        return round(LEFT + (RIGHT - LEFT) * (time_s - self.seconds.start) / len(self.seconds), 1)


def with_timeline(report: str, timeline: Timeline) -> str:
    """The report with the section at its end; unchanged if it has one, or if nothing was recorded."""
    head, end, tail = report.rpartition("</body>")
    if MARK in report or not timeline.users:
        return report
    return head + _section(timeline) + end + tail


def _section(timeline: Timeline) -> str:
    axis = Axis(range(min(timeline.users), max(timeline.users) + 1))
    panels = _panels(timeline, axis)
    lanes = sorted(dict.fromkeys(span.condition for span in timeline.spans), key=lambda each: each.is_fault)
    lanes_top = len(panels) * (PANEL + GAP) + LANE
    bottom = lanes_top + len(lanes) * LANE
    # The group has the opacity, so that faults which overlap are no darker than one.
    shades = "".join(_bar(axis, span, GAP, bottom - GAP) for span in timeline.spans if span.condition.is_fault)
    parts = [f'<g opacity=".08">{shades}</g>', *_ticks(axis, bottom)]
    for number, (title, lines) in enumerate(panels.items()):
        parts += _panel(axis, GAP + number * (PANEL + GAP), title, lines)
    for number, lane in enumerate(lanes):
        top = lanes_top + number * LANE
        label = lane.label if len(lane.label) <= LABEL_CHARACTERS_MAX else lane.label[: LABEL_CHARACTERS_MAX - 1] + "…"
        parts.append(_text(LEFT - 8, top + 12, label))
        parts += [_bar(axis, span, top, LANE - 7) for span in timeline.spans if span.condition == lane]
    began = datetime.fromtimestamp(axis.seconds.start, UTC)
    return (
        f'<section {MARK} style="max-width:{WIDTH}px;margin:0 auto 40px;background:#fff;color:#18181b">'
        '<h2 style="font-weight:400;font-size:2.125rem;margin:0">Load and Cluster Faults</h2>'
        f"<p>Seconds since {began:%Y-%m-%d %H:%M:%S} UTC. Faults are shaded; point at a bar for details.</p>"
        f'<svg viewBox="0 0 {WIDTH} {bottom + 28}" font-size="13" role="img" aria-label="Load and faults over time">'
        f"{''.join(parts)}</svg></section>"
    )


def _panels(timeline: Timeline, axis: Axis) -> dict[str, list[Line]]:
    # The run had only a part of its first and last second, which would look like a drop of the rate.
    seconds = [(at, timeline.seconds.get(at, Second())) for at in axis.seconds[1:-1]]
    panels: dict[str, list[Line]] = {
        "Users": [("running", BLUE, timeline.users)],
        "Requests per second": [
            ("succeeded", GREEN, {at: each.succeeded for at, each in seconds}),
            ("failed", RED, {at: each.failed for at, each in seconds}),
        ],
        "Latency of successes, ms": [
            ("mean", BLUE, {at: each.total_ms / each.succeeded if each.succeeded else None for at, each in seconds}),
            ("longest", AMBER, {at: each.longest_ms if each.succeeded else None for at, each in seconds}),
        ],
    }
    if timeline.shares.seconds:
        busiest = {at: _busiest_percent(timeline, at) for at, _ in seconds}
        panels["Share of the requests, %"] = [("busiest node", AMBER, busiest)]
    return panels


def _busiest_percent(timeline: Timeline, at_s: int) -> float | None:
    counts = timeline.shares.seconds.get(at_s)
    return 100 * max(counts.values()) / counts.total() if counts else None


def _panel(axis: Axis, top: int, title: str, lines: list[Line]) -> Iterator[str]:
    most = _round_up(max((value or 0 for _, _, values in lines for value in values.values()), default=0))
    legend = "".join(f'<tspan dx="16" fill="{colour}">— {name}</tspan>' for name, colour, _ in lines)
    yield f'<text x="{LEFT}" y="{top - 10}"><tspan font-weight="bold">{title}</tspan>{legend}</text>'
    for share in (0, 0.5, 1):
        y = top + PANEL * (1 - share)
        yield f'<path d="M{LEFT} {y}H{RIGHT}" stroke="{GRID}"/>' + _text(LEFT - 8, y + 4, f"{most * share:,g}")
    for _, colour, values in lines:
        steps, pen = [], "M"
        for at, value in values.items():
            if value is not None:
                steps.append(f"{pen}{axis.x(at)} {top + PANEL * (1 - value / most):.1f}H{axis.x(at + 1)}")
            pen = "M" if value is None else "L"
        yield f'<path d="{"".join(steps)}" fill="none" stroke="{colour}" stroke-width="2"/>'


def _ticks(axis: Axis, bottom: int) -> Iterator[str]:
    yield f'<path d="M{LEFT} {bottom}H{RIGHT}" stroke="#71717a"/>'
    for at in axis.seconds[:: _round_up(len(axis.seconds) / 12)]:
        yield f'<path d="M{axis.x(at)} {bottom}v5" stroke="#71717a"/>'
        yield _text(axis.x(at), bottom + 20, f"{at - axis.seconds.start} s", "middle")


def _bar(axis: Axis, span: Span, top: int, height: int) -> str:
    left, zero_s = axis.x(span.from_s), axis.seconds.start
    title = f"{escape(span.condition.label)}: {span.from_s - zero_s:.1f} to {span.to_s - zero_s:.1f} s"
    return (
        f'<rect x="{left}" y="{top}" width="{max(axis.x(span.to_s) - left, 2):.1f}" height="{height}" '
        f'fill="{RED if span.condition.is_fault else GREEN}"><title>{title}</title></rect>'
    )


def _text(x: float, y: float, text: str, anchor: str = "end") -> str:
    return f'<text x="{x}" y="{y}" text-anchor="{anchor}">{escape(text)}</text>'


def _round_up(value: float) -> int:
    """To the next of 1, 2, 5, 10, 20, 50 and so on."""
    power: int = 10 ** math.floor(math.log10(max(value, 1)))
    return next(factor * power for factor in (1, 2, 5, 10) if factor * power >= value)
