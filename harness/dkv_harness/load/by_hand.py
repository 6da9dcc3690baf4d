"""Detects manual events in a test's timeline, and gives each a window in the table of events. Pure.

A manual event ("by hand") is a change in the cluster that no command of ``--dkv-events`` caused, such as a node that
was killed from another terminal. A window is the period in which an event's effect on the requests is measured.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from dkv_harness.load.timeline import Span
from dkv_harness.measures.event_costs import EventWindow

LEAD_S = 0.5
"""A window opens this long before its event was seen, because the cluster is polled only four times per second."""
SAME_EVENT_S = 1.5
"""Changes seen within this time of each other, or of a listed command, count as one event. It allows for a poll that
waits one second for a silent node.
"""
SILENCE_UNSEEN_S = 2.0
"""The delay with which a silent node is noticed: a poll waits 1 s for the node's faults, and 1 s for its status."""
_COMMANDS = {
    r"(\S+) paused": ("pause {}", "resume {}"),
    r"(\S+) killed": ("kill {}", ""),
    r"(\S+) dead": ("{} dies", ""),
    r"(\S+) (?:stopping|stopped)": ("stop {}", ""),
    r"(\S+) starting": ("start {}", ""),
    r"(\S+) joins": ("add {}", ""),
    r"(\S+) leaves": ("leave {}", ""),
    r"(\S+:\d+) does not answer": ("{} falls silent", "{} answers again"),
    r"((?:cut:|slower by|\S+ disk is slower|\S+ runs \d).*)": ("{}", "heal"),
}
"""Maps a pattern for a ``Condition``'s label to the names of the events that begin and end that condition. The second
name is "" if the end is not an event.
"""


class _Change(NamedTuple):
    """A change in the cluster that was seen at ``at_s``. ``command`` is its name in the table."""

    at_s: float
    command: str
    until_s: float
    """When the fault ended, for a fault whose end is an event too; otherwise ``at_s``."""
    lead_s: float = LEAD_S
    """How long before ``at_s`` the window opens. It is 0 for a fault's end, so that all requests that the fault
    affected stay in the fault's row.
    """
    unseen_s: float = 0.0
    """How long before ``at_s`` the change may have happened."""


def windows(
    spans: Sequence[Span], listed: Sequence[EventWindow], began_s: float, now_s: float, window_s: float
) -> list[EventWindow]:
    """Return the windows of the ``listed`` events, followed by those of the manual events found in ``spans``.

    A window ends early if another one begins within it. If no events are listed, the time before the first manual event
    is the quiet (baseline) window. If there are no events at all, the result is empty.
    """
    starts_s = [window.from_s for window in listed[1:] if window.from_s]
    changes = [
        change
        for change in _merged(sorted(_changes(spans, now_s, window_s)))
        if began_s + 2 * LEAD_S < change.at_s < now_s and not any(_explains(each, change) for each in listed[1:])
    ]
    starts_s += [change.at_s - change.lead_s for change in changes]

    def cut_short(window: EventWindow) -> EventWindow:
        next_s = min((at_s for at_s in starts_s if at_s > window.from_s), default=math.inf)
        return replace(window, to_s=min(window.to_s, next_s)) if window.to_s else window

    found = [
        EventWindow(f"{command}, by hand", at_s - lead_s, at_s, min(now_s, max(until_s, at_s + window_s)), done_s=at_s)
        for at_s, command, until_s, lead_s, _ in changes
    ]
    if found and not listed:
        from_s = max(began_s, found[0].from_s - window_s)
        listed = [EventWindow("quiet", from_s, from_s, found[0].from_s)]
    return [*map(cut_short, (*listed, *found))]


def _explains(window: EventWindow, change: _Change) -> bool:
    """Return whether the window's command, which may still be running, caused the change."""
    return 0 < window.given_s <= change.at_s <= (window.done_s or math.inf) + SAME_EVENT_S + change.unseen_s


def _changes(spans: Sequence[Span], now_s: float, window_s: float) -> Iterator[_Change]:
    polled_s = max((span.to_s for span in spans), default=now_s)
    for span in spans:
        for pattern, (beginning, end) in _COMMANDS.items():
            if found := re.fullmatch(pattern, span.condition.label):
                change = _Change(span.from_s, beginning.format(found[1]), span.to_s if end else span.from_s)
                yield _dated_by_silence(change, spans) if end == "heal" else change
                if end and span.to_s < polled_s:
                    yield _Change(span.to_s, end.format(found[1]), span.to_s, lead_s=0)
    leads = [span for span in spans if span.condition.label.endswith(" leads")]
    harms = [span for span in spans if span not in leads and span.condition.label != "no leader"]
    for span in leads[1:]:  # A new leader after a fault belongs to that fault's row.
        if not any(harm.from_s - SAME_EVENT_S <= span.from_s <= harm.to_s + window_s for harm in harms):
            yield _Change(span.from_s, f"transfer {span.condition.label.split()[0]}", span.from_s)


def _dated_by_silence(change: _Change, spans: Sequence[Span]) -> _Change:
    """Backdate a fault that was first seen just after a node answered again, to when that node fell silent.

    Nodes report their own faults, so a fault that silences a node is reported only afterwards.
    """
    for span in spans:
        if span.condition.label.endswith(" does not answer") and 0 <= change.at_s - span.to_s <= SAME_EVENT_S:
            return change._replace(at_s=span.from_s, unseen_s=SILENCE_UNSEEN_S)
    return change


def _merged(changes: Sequence[_Change]) -> list[_Change]:
    merged: list[_Change] = []
    for change in changes:
        before = merged[-1] if merged else _Change(-math.inf, "", 0)
        verb, _, name = change.command.partition(" ")
        if (before.command, verb) in ((f"start {name}", "add"), (f"leave {name}", "stop"), (f"stop {name}", "stop")):
            merged[-1] = before._replace(command=change.command if verb == "add" else before.command)
        elif change.at_s - before.at_s > SAME_EVENT_S:
            merged.append(change)
        else:
            is_restart = (before.command, verb) == (f"stop {name}", "start")
            command = f"restart {name}" if is_restart else f"{before.command}; {change.command}"
            merged[-1] = before._replace(command=command, until_s=max(before.until_s, change.until_s))
    return merged
