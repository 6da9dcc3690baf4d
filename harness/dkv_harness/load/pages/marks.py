"""Draws a test's events as one row of marks, with the numbers that they have in the table of events. Pure."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from html import escape

from dkv.notation import counted
from dkv_harness.load.counters.timeline import Condition, Span
from dkv_harness.load.pages.drawing import AMBER, CHARACTER, ON_COLOUR, RIGHT, SMALL, WIDTH, Axis, bar, text
from dkv_harness.results.event_result import EventResult
from dkv_harness.results.wording import truncated

HEIGHT = 22
"""The height of the row, in pixels."""
BOX = 15
"""The height of a mark."""
LISTED_MAX = 3
"""The maximum number of event numbers that a mark's label lists, if the numbers are not consecutive."""
TOLD_MAX = 12
"""The maximum number of events that a mark's tooltip names."""
LATEST_MAX = 48
"""The maximum length of the latest event's title in the chart, in characters."""


@dataclass(frozen=True, slots=True)
class Event:
    """An event as the chart draws it, with its number and its time.

    ``span`` lasts from the start of the first request that the event delayed until the cluster has recovered.
    """

    number: int
    at_s: float
    span: Span


@dataclass(frozen=True, slots=True)
class Mark:
    """A numbered box in the chart. It marks one event, or several events that are too close together for separate
    boxes.
    """

    events: Sequence[Event]
    label: str
    left: float
    right: float


def events_of(rows: Sequence[EventResult]) -> list[Event]:
    """Return the events in the table ``rows`` that have begun, sorted by time.

    They need sorting because the table lists manually caused events last.
    """
    events = [_event(row.window.number_at(place), row) for place, row in enumerate(rows) if place and row.window.at_s]
    return sorted(events, key=lambda event: event.at_s)


def _event(number: int, row: EventResult) -> Event:
    window = row.window
    from_s = min(row.disturbed_from_s or math.inf, window.at_s)
    recovered_s = min(window.at_s + (row.recovery_ms or 0) / 1e3, window.to_s or math.inf)
    to_s = max(from_s, window.done_s, recovered_s)
    return Event(number, window.at_s, Span(Condition(f"{number}. {window.title}"), from_s, to_s))


def placed(axis: Axis, events: Sequence[Event]) -> list[Mark]:
    """Return marks that do not overlap, for events in the order of time."""
    marks: list[Mark] = []
    for event in events:
        mark = _mark(axis, [event])
        while marks and mark.left < marks[-1].right + 1:
            mark = _mark(axis, [*marks.pop().events, *mark.events])
        marks.append(mark)
    return marks


def _mark(axis: Axis, events: Sequence[Event]) -> Mark:
    label = label_of([*dict.fromkeys(event.number for event in events)])
    width = CHARACTER * len(label) + 8
    middle = (axis.x(events[0].at_s) + axis.x(events[-1].at_s)) / 2
    left = max(0, min(middle - width / 2, WIDTH - width))
    return Mark(events, label, left, left + width)


def label_of(numbers: Sequence[int]) -> str:
    """Return the label for a mark with these event numbers, such as ``3``, ``3-7`` or ``3,9``.

    If there are too many to list, the label gives their count.
    """
    first = min(numbers)
    last = max(numbers)
    if len(numbers) > 2 and last - first + 1 == len(numbers):
        return f"{first}-{last}"
    if len(numbers) <= LISTED_MAX:
        return ",".join(map(str, numbers))
    return counted(len(numbers), "event")


def draw(axis: Axis, top: int, events: Sequence[Event]) -> Iterator[str]:
    """Draw the marks, and below them a line for the span of each event."""
    for event in events:
        end_s = min(event.span.to_s, axis.seconds.stop)  # It is infinite while an event has not recovered.
        yield bar(axis, Span(event.span.condition, event.span.from_s, end_s), top + BOX, 3, AMBER)
    for mark in placed(axis, events):
        told = [event.span.condition.label for event in mark.events[:TOLD_MAX]]
        if len(mark.events) > TOLD_MAX:
            told.append(f"and {len(mark.events) - TOLD_MAX} more")
        tooltip = escape("\n".join(told))
        box = f'x="{mark.left:.1f}" y="{top}" width="{mark.right - mark.left:.1f}" height="{BOX}" rx="4"'
        label = text((mark.left + mark.right) / 2, top + SMALL + 0.5, mark.label, "middle")
        yield (
            f'<g class="mark" font-size="{SMALL}" font-weight="bold" fill="{ON_COLOUR}">'
            f'<title>{tooltip}</title><rect {box} fill="{AMBER}"/>{label}</g>'
        )


def guides(axis: Axis, top: int, bottom: int, events: Sequence[Event]) -> str:
    """Draw a vertical line at the time of each event."""
    lines = "".join(f"M{axis.x(event.at_s)} {top}V{bottom}" for event in events)
    return f'<path d="{lines}" stroke="{AMBER}" opacity=".3"/>' if events else ""


def latest(events: Sequence[Event], y: int) -> str:
    """Name the latest event, since the table of events may be off the screen."""
    if not events:
        return ""
    title = truncated(events[-1].span.condition.label, LATEST_MAX)
    return f'<g fill="{AMBER}">{text(RIGHT, y, f"latest event: {title}")}</g>'
