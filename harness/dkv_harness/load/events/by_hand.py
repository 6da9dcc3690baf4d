"""Finds the events of a test that are not in ``--dkv-events``, and gives each a window in the table of events. Pure.

Manual commands and crashes come from the testbed's record. Polls of the cluster add only the changes that no recorded
command explains: new leaders, membership changes and unresponsive nodes. For a cluster that the testbed does not run,
the polls are the only source.
"""

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import accumulate, islice, pairwise

from dkv_harness.cluster.acts import UP, Act
from dkv_harness.cluster.crashes import Crash
from dkv_harness.cluster.verbs.repairs import ENDED_BY
from dkv_harness.experiment.event_driver import LEAD_S
from dkv_harness.experiment.event_list import Event
from dkv_harness.load.counters.timeline import JOINS, LEADERLESS, LEADS, LEAVES, SILENT, STARTING, Elections, Span
from dkv_harness.load.verdict.failures import Disturbances
from dkv_harness.results import spontaneous
from dkv_harness.results.event_result import EventWindow
from dkv_harness.survey.survey import State

POLLED_LEAD_S = 0.5
"""The window of an event that was detected by polling starts this long before the poll that detected it.

The event may have happened earlier, because the cluster is polled only four times per second.
"""
UNSEEN_S = 2.0
"""The maximum delay with which a poll notices a change.

For an unresponsive node, a poll waits 1 s for the list of its faults and another 1 s for its status.
"""
_POLLED: dict[str, tuple[str, str]] = {
    State.PAUSED: ("pause {}, by hand", "resume {}, by hand"),
    SILENT: (spontaneous.FALLS_SILENT, spontaneous.ANSWERS_AGAIN),
    JOINS: ("add {}, by hand", ""),
    LEAVES: ("leave {}, by hand", ""),
    LEADS: (spontaneous.TAKES_THE_LEAD, ""),
}
"""Maps a polled node state to two event names: one for entering the state, and one for leaving it.

The second name is "" if leaving the state does not count as an event.
"""


@dataclass(frozen=True, slots=True)
class Seen:
    """What happened to the cluster during a test: polled conditions, testbed commands (acts) and crashes.

    ``listed_by`` is the id of the process that runs ``--dkv-events``. Acts of any other process were made manually.
    """

    spans: Sequence[Span] = ()
    acts: Sequence[Act] = ()
    crashes: Sequence[Crash] = ()
    listed_by: int = 0


def windows(
    seen: Seen, listed: Sequence[EventWindow], began_s: float, now_s: float, window_s: float
) -> list[EventWindow]:
    """Return the time windows of all events: first the ``listed`` ones from ``--dkv-events``, then all others.

    If a window begins inside another, the earlier window ends there and the new one gets the remaining time. If no
    events are listed, the time before the first event is the quiet (baseline) window. If there are no events at all,
    the result is empty.
    """
    ends = ends_s(seen.acts)
    found = [*_commands(seen, ends, window_s), *_polled(seen, ends, listed, window_s)]
    found += [
        _window(spontaneous.DIES.format(crash.node), crash.at_s, LEAD_S, crash.at_s + window_s)
        for crash in seen.crashes
    ]
    found = [each for each in found if began_s + POLLED_LEAD_S < each.from_s and each.at_s < now_s]
    found.sort(key=lambda window: window.at_s)
    if found and not listed:
        from_s = max(began_s, found[0].from_s - window_s)
        listed = [EventWindow("quiet", from_s, from_s, found[0].from_s)]
    if listed and listed[-1].repetition:
        for number, window in enumerate(found, listed[-1].number + 1):
            window.number = number
    every = [*map(replace, listed), *found]
    begun = sorted((window for window in every if window.from_s or window.to_s), key=lambda window: window.at_s)
    for before, window in pairwise(begun):
        window.from_s = max(window.from_s, before.at_s)
        if before.to_s is not None:
            window.to_s = window.to_s and max(window.to_s, before.to_s)
            before.to_s = min(before.to_s, window.from_s)
    return [replace(window, to_s=window.to_s and min(window.to_s, now_s)) for window in every]


def disturbed(seen: Seen, listed: Sequence[EventWindow], began_s: float, now_s: float) -> Disturbances:
    """Return the start of the first deliberate event, and the times at which changes of the cluster were completed.

    An event is deliberate if it is in ``--dkv-events`` or was caused manually. A crash, an unresponsive node or an
    election that no command caused is not deliberate. So it does not make failed requests acceptable.
    """
    events = [(act.began_s - LEAD_S, act.done_s) for act in seen.acts if act.began_s < now_s]
    events += [(window.at_s - LEAD_S, window.done_s or now_s) for window in listed if window.at_s]
    for span in seen.spans:
        if span.condition.state in (State.PAUSED, JOINS, LEAVES) and span.from_s > began_s + POLLED_LEAD_S:
            events.append((span.from_s - POLLED_LEAD_S, span.to_s))
    aftermath = [span for span in seen.spans if span.condition.label == LEADERLESS or span.condition.state == STARTING]
    over_s = sorted([*(to_s for _, to_s in events), *(span.to_s for span in aftermath)])
    return Disturbances(min((from_s for from_s, _ in events), default=math.inf), over_s)


def uncaused_elections(seen: Seen, elections: Iterable[Elections]) -> int:
    """Count the elections that came neither during a command or its fault, nor just after it.

    A node that stays down causes one election. It does not explain those among the other nodes afterwards.
    """
    ends = ends_s(seen.acts)
    causes = [(act.began_s, act.done_s if act.verb in ("kill", "stop") else ends[act]) for act in seen.acts]
    by_hand = (span for span in seen.spans if span.condition.state in (JOINS, LEAVES))
    causes += [(span.from_s - UNSEEN_S, span.to_s) for span in by_hand]
    return sum(
        each.number
        for each in elections
        if not any(from_s <= each.to_s and each.from_s <= to_s + UNSEEN_S for from_s, to_s in causes)
    )


def _window(command: str, at_s: float, lead_s: float, to_s: float) -> EventWindow:
    return EventWindow(command, at_s - lead_s, at_s, to_s, done_s=at_s)


def _commands(seen: Seen, ends: Mapping[Act, float], window_s: float) -> Iterator[EventWindow]:
    """Yield an event window for each command that was given manually.

    The window of a pause or a slowdown lasts as long as the fault.
    """
    commands: dict[tuple[int, float], list[Act]] = {}
    for act in seen.acts:
        if act.pid != seen.listed_by:
            commands.setdefault((act.pid, act.given_s), []).append(act)
    for acts in commands.values():
        first = acts[0]
        done_s = acts[-1].done_s
        at_s, lead_s = (done_s, 0.0) if Event(first.command).is_instant_repair else (first.began_s, LEAD_S)
        until_s = done_s if first.verb in ("kill", "stop") else ends[first]
        window = _window(f"{first.command}, by hand", at_s, lead_s, max(until_s, done_s + window_s))
        yield replace(window, done_s=done_s, nodes=tuple(dict.fromkeys(name for act in acts for name in act.nodes)))


def ends_s(acts: Sequence[Act]) -> dict[Act, float]:
    """Map each testbed command (act) to the time at which its effect ended.

    For an injected fault, that is when the fault was removed, or infinity if it never was. For any other act, it is
    when the act was done.
    """
    ordered = sorted(acts, key=lambda act: act.done_s)
    removed_s = {act.nodes: act.done_s for act in reversed(ordered) if act.verb == "remove"}
    found = {}
    for place, act in enumerate(ordered):
        is_member = act.began_s < removed_s.get(act.nodes, math.inf)  # ``remove`` stops its node afterwards.
        is_fault = is_member and act.verb in ENDED_BY
        found[act] = _healed_s(act, islice(ordered, place, None)) if is_fault else act.done_s
    return found


def _healed_s(act: Act, later_acts: Iterable[Act]) -> float:
    left = set(act.nodes)
    for later in later_acts:
        has_left = later.verb in ("leave", "remove") and act.nodes
        if later.done_s > act.done_s and (later.verb in (*ENDED_BY[act.verb], UP) or has_left):
            left -= set(later.nodes or act.nodes)
            if not left:
                return later.done_s
    return math.inf


def _polled(
    seen: Seen, ends: Mapping[Act, float], listed: Sequence[EventWindow], window_s: float
) -> Iterator[EventWindow]:
    """Yield an event window for each change that polling found and that has no known cause.

    Known causes are testbed commands, crashes and other faults.
    """
    faults = ends.items()
    causes = [(act.began_s, to_s) for act, to_s in faults] + [(crash.at_s, math.inf) for crash in seen.crashes]
    causes += [(window.at_s, window.done_s) for window in listed if window.error]
    slack_s = max(window_s, UNSEEN_S)

    @cache
    def explained(node: str, state: str) -> _Periods:
        if state == State.PAUSED:
            periods = [(act.began_s, to_s) for act, to_s in faults if node in act.nodes and act.verb != "start"]
        else:
            periods = causes + [(each.from_s - UNSEEN_S, each.to_s) for each in seen.spans if _causes(each, state)]
        return _Periods((from_s, to_s + slack_s) for from_s, to_s in periods)

    polled_s = max((span.to_s for span in seen.spans), default=0)
    first_leader = next((span for span in seen.spans if span.condition.state == LEADS), None)
    for span in seen.spans:
        node = span.condition.node
        state = span.condition.state
        if state not in _POLLED or span is first_leader:
            continue
        if span.from_s not in explained(node if state == State.PAUSED else "", state):
            beginning, end = (name.format(node) for name in _POLLED[state])
            yield _window(beginning, span.from_s, POLLED_LEAD_S, max(span.from_s + window_s, span.to_s if end else 0))
            if end and span.to_s < polled_s:
                yield _window(end, span.to_s, 0, span.to_s + window_s)


def _causes(cause: Span, state: str) -> bool:
    """Whether the polled condition ``cause`` explains why a node entered ``state``.

    Any fault explains a new leader. An injected fault also explains a node that does not answer.
    """
    if cause.condition.state == LEADS or cause.condition.label == LEADERLESS:
        return False
    return state == LEADS or (state == SILENT and cause.condition.state != SILENT)


class _Periods:
    """A set of time periods, which may overlap, with a fast check of whether a time lies in any of them.

    The check must be fast: a long test has thousands of periods, and its event windows are computed while load is
    generated.
    """

    def __init__(self, periods: Iterable[tuple[float, float]]) -> None:
        ordered = sorted(periods)
        self._begins_s = [from_s for from_s, _ in ordered]
        self._latest_ends_s = [*accumulate((to_s for _, to_s in ordered), max, initial=-math.inf)]

    def __contains__(self, at_s: float) -> bool:
        return at_s <= self._latest_ends_s[bisect_right(self._begins_s, at_s)]
