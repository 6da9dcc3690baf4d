"""Builds the plots that show how events, such as faults, affected each configuration of ``measure``. Pure.

They show the longest stall, the p99 and the duration of the event's command. The recovery time is only in the tables,
because it varies by seconds between identical rounds.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import product

from dkv_harness.load.counters.requirement import EACH_EVENT, STALL
from dkv_harness.measure import chart_parts, tables
from dkv_harness.measure.chart_parts import LOG_RANGE_MIN, Axis, of_window
from dkv_harness.measure.figures import QUIET, UNDISTURBED, Curve, Row
from dkv_harness.results import repetitions, wording
from dkv_harness.results.plots import Curves, Line, Panels, Requirement, Strip
from dkv_harness.results.statistics import Spread, spread

HEADINGS = {"stall_ms": "longest stall", "p99_ms": "p99 latency", "command_ms": "time of the command"}
MEASURES = {"stall_ms": STALL, "p99_ms": "p99"}
"""Maps each plotted column to its name in ``--dkv-require``, so that a panel can draw the matching limits as lines."""
EVENT_LINES_MAX = 4
"""The maximum number of events in one image. More lines could not be distinguished in a small panel."""
COMMAND_CHARACTERS_MAX = 60
QUIET_STYLE = replace(wording.KIND_STYLES[wording.ALL], label=UNDISTURBED, marker="s")


def pictures(curve: Curve) -> Iterator[Panels]:
    """Yield the images that show the impact of the events, with at most EVENT_LINES_MAX events in each.

    If a second factor is varied, each of its values gets its own images.
    """
    numbers = list(curve.events)
    parts = [numbers[first : first + EVENT_LINES_MAX] for first in range(0, len(numbers), EVENT_LINES_MAX)]
    second_values = dict.fromkeys(row.variant.values[1:] for row in curve.rows)
    for place, (values, part) in enumerate(product(second_values, parts), 1):
        rows = [row for row in curve.rows if row.variant.values[1:] == values]
        panels = tuple(_of_each_event(curve, rows, part, column) for column in HEADINGS)
        lines = [line for panel in panels for line in panel.lines]
        title = ", ".join(
            [f"What each event costs the clients, by {curve.factors[0]}", *(each.title for each in values)]
        )
        remark = _endless(rows, part) or "Medians and ranges of the rounds."
        finding = f"{tables.pace(curve)}. {remark}{chart_parts.legend_of_doubts(lines)}"
        if any(line.points for line in lines):
            yield Panels("events" if place == 1 else f"events-{place}", title, finding, panels[0].x_label, panels)


def distributions(curve: Curve) -> Iterator[Strip]:
    """Yield a plot for each repeated event, with its stalls in all rounds of each configuration."""
    for number, command in curve.events.items():
        subject = f"Stall of event {number}, {wording.truncated(command, COMMAND_CHARACTERS_MAX // 2)}"
        labelled_ms = []
        for row in curve.rows:
            repeated = (each for window in row.windows(number) for each in window.repetitions)
            if stalls_ms := [each.stall_ms for each in repeated if each.stall_ms is not None]:
                labelled_ms.append((", ".join(value.label for value in row.variant.values), spread(stalls_ms)))
        yield from repetitions.strips(
            f"stalls-of-event-{number}", f"{subject}, by {' and '.join(curve.factors)}", labelled_ms
        )


def are_all_in(overview: Panels, curve: Curve) -> bool:
    """Whether the ``overview`` image already has all the event plots that ``pictures`` would yield."""
    has_each_panel = HEADINGS.keys() <= {panel.stem for panel in overview.panels}
    return has_each_panel and len(curve.factors) == 1 and len(curve.events) <= EVENT_LINES_MAX


def for_overview(curve: Curve) -> tuple[list[Curves], list[str]]:
    """Return the overview's panels that summarise all events, most important first, and notes on what they omit."""
    if len(curve.factors) > 1:
        return _of_worst_events(curve), [*filter(None, [listed(curve), _endless(curve.rows, [*curve.events])])]
    numbers = sorted(curve.events, key=lambda number: -max(row.event_p99_ms(number) for row in curve.rows))
    shown = sorted(numbers[:EVENT_LINES_MAX])
    panels = [_of_each_event(curve, curve.rows, shown, column) for column in ("p99_ms", "stall_ms", "command_ms")]
    remarks = [_endless(curve.rows, sorted(numbers))]
    if len(shown) < len(numbers):
        remarks.append(f"These are the {len(shown)} of {len(numbers)} events with the highest p99.")
    return panels, [*filter(None, remarks)]


def listed(curve: Curve) -> str:
    return f"Events: {', '.join(curve.events.values())}."


def _of_each_event(curve: Curve, rows: Sequence[Row], numbers: Sequence[int], column: str) -> Curves:
    axis = Axis(rows)
    lines = []
    for number, style in zip(numbers, wording.SERIES_STYLES, strict=False):
        command = wording.truncated(curve.events[number], COMMAND_CHARACTERS_MAX)
        labelled = replace(style, label=f"{number}. {command}")
        lines.append(chart_parts.line(rows, axis, of_window(number, column), labelled))
    undisturbed = chart_parts.line(rows, axis, of_window(QUIET, column), QUIET_STYLE)
    if undisturbed.points:
        lines.append(undisturbed)
    required = chart_parts.requirements(curve, MEASURES.get(column, ""), [None, EACH_EVENT, *numbers])
    return _panel(axis, column, HEADINGS[column], lines, required)


def _of_worst_events(curve: Curve) -> list[Curves]:
    """Return panels that show each configuration's worst event, with one line for each value of the second varied
    factor.
    """

    def highest_p99(row: Row) -> tuple[Spread | None, bool]:
        return of_window(curve.worst_event(row), "p99_ms")(row)

    panels = []
    for column, heading, quantity in (
        ("p99_ms", f"p99, {UNDISTURBED}", of_window(QUIET, "p99_ms")),
        ("p99_ms", "p99, worst event", highest_p99),
        ("stall_ms", HEADINGS["stall_ms"], chart_parts.of_rounds("stall_ms")),
    ):
        required = chart_parts.requirements(curve, MEASURES[column], [None, EACH_EVENT])
        panels.append(_panel(Axis(curve.rows), column, heading, chart_parts.lines(curve, quantity), required))
    return panels


def _panel(axis: Axis, stem: str, heading: str, lines: Sequence[Line], required: tuple[Requirement, ...]) -> Curves:
    """Build one panel of event times.

    Its y axis is logarithmic if the times span a wide range, since times in an event can be a hundred times the
    baseline.
    """
    times_ms = [point.y.median for line in lines for point in line.points if math.isfinite(point.y.high)]
    times_ms += [requirement.y for requirement in required]
    is_logarithmic = bool(times_ms) and 0 < LOG_RANGE_MIN * min(times_ms) <= max(times_ms)
    ticks = axis.ticks(len(HEADINGS))
    return Curves(
        stem, "", "", axis.label, f"{heading}, ms", ticks, tuple(lines), axis.is_logarithmic, is_logarithmic, required
    )


def _endless(rows: Sequence[Row], numbers: Sequence[int]) -> str:
    """Return a note that lists the stalls that never ended, because a plot cannot show an infinite time.

    If all stalls ended, the note lists the events that the cluster never recovered from. If there is nothing to list,
    return "".
    """
    for column, name in (("stall_ms", "stall"), ("recovery_ms", "recovery")):
        places = []
        for row in rows:
            spreads = {number: row.event_spread(number, column) for number in numbers}
            if lasting := [str(number) for number, values in spreads.items() if values and math.isinf(values.high)]:
                places.append(f"event {', '.join(lasting)} with {row.variant.title}")
        if places:
            return f"Not drawn: an endless {name} in {'; '.join(places)}."
    return ""
