"""Reads and checks a list of events, which are commands of the testbed such as ``kill leader; start all``."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from dkv.notation import TIMES_WITH_UNIT, quoted, seconds_in
from dkv.runtime.user_files import expand_home
from dkv_harness.cluster import selectors
from dkv_harness.cluster.floods import flood
from dkv_harness.cluster.verbs import partitions
from dkv_harness.cluster.verbs.commands import FAULT_NAMES, first_name
from dkv_harness.errors import UsageError
from dkv_harness.history.text import NoText, decoded

EVENTS_MAX = 200
"""The most events in a list. A test with events keeps every request in memory until its end, so it has to be short."""
AT_S_MAX = 3_600
"""The latest time of an event."""
FILE_BYTES_MAX = 64 * 1024
"""The greatest size of a list's file."""

_ROLES = ("leader", "follower")
_CHURN = [
    *(each for verb in ("stop", "kill") for role in _ROLES for each in (f"{verb} {role}", "start all")),
    *("restart leader", "restart follower", "transfer", "roll all", "add", "leave follower"),
]
_FAULTS = {"pause {}": "resume all"} | dict.fromkeys(
    ("isolate {}", "slow-disk {} 200ms", "slow {} 100ms", "throttle {} 10%"), "heal"
)
_SLOW = [each for role in _ROLES for fault, end in _FAULTS.items() for each in (fault.format(role), end)]
_BUSY = [each for kind in flood.STEADY_KINDS for each in (f"flood {kind}", "heal")]
NAMED = {"churn": _CHURN, "slow": _SLOW, "all": _CHURN + _SLOW, "busy": _BUSY}

_ONE = ("SELECTOR",)
FORMS: Mapping[str, tuple[str, ...]] = {
    **dict.fromkeys(("kill", "stop", "start", "restart", "roll", "pause", "resume"), _ONE),
    "add": ("",),
    "leave": _ONE,
    "remove": ("NAME",),
    "transfer": ("", "NAME"),
    "isolate": _ONE,
    "partition": ("SIDES",),
    "cut": ("SELECTOR SELECTOR",),
    "slow": ("SELECTOR DELAY", "SELECTOR SELECTOR DELAY"),
    "slow-disk": ("SELECTOR DELAY",),
    "throttle": ("SELECTOR SHARE",),
    "flood": ("KIND", "KIND NUMBER"),
    "heal": ("", "SELECTOR SELECTOR"),
}
"""For each verb (the first word of a command), the forms that its arguments may take."""
ENDED_BY = {"kill": "start", "stop": "start", "pause": "resume"} | dict.fromkeys(
    ("isolate", "partition", "cut", "slow", "slow-disk", "throttle", "flood"), "heal"
)
_NAME = r"n[1-9]\d*"
_TERM = f"({_NAME}|{'|'.join(selectors.ROLES)}|leader:[1-9]\\d*)"
_PATTERNS = {"NAME": _NAME, "SELECTOR": f"{_TERM}(,{_TERM})*", "SIDES": f"{_TERM}([,/]{_TERM})*"}
_PARSERS: Mapping[str, Callable[[str], float]] = {"DELAY": partitions.parse_duration, "SHARE": partitions.parse_share}
_AT = re.compile(r"at (\S+) (.*)")


class Event(NamedTuple):
    """One command of a list of events.

    ``at_s`` is its time from the start of the load. If that is None, the command runs when the measurement window of
    the previous event has ended.
    """

    command: str
    at_s: float | None = None

    def __str__(self) -> str:
        return self.command if self.at_s is None else f"at {self.at_s:f}".rstrip("0").rstrip(".") + f"s {self.command}"

    @property
    def verb(self) -> str:
        first = self.command.split()[0]
        return FAULT_NAMES.get(first, first)

    @property
    def words(self) -> list[str]:
        """The words after the verb."""
        return self.command.split()[1:]

    @property
    def ends_a_fault(self) -> bool:
        """Whether the command only ends a fault. The fault is over when the command has finished."""
        return self.verb in ("heal", "resume")


def parse_events(text: str) -> tuple[Event, ...]:
    """Parse a list of events. Raises ValueError.

    ``text`` holds commands, names of built-in lists (``NAMED``) and ``@FILE`` for a file with those two, separated by
    semicolons or newlines.
    """
    given = [each for part in parts_of(text) for each in (parts_of(_read(part[1:])) if part[0] == "@" else [part])]
    parts = [" ".join(part.split()) for part in given]
    events = tuple(_event(each) for part in parts for each in NAMED.get(part, [part]))
    if not 1 <= len(events) <= EVENTS_MAX:
        raise ValueError(f"expected 1 to {EVENTS_MAX} events, such as 'kill leader; start all' or churn")
    times_s = [event.at_s for event in events if event.at_s is not None]
    if times_s != sorted(times_s) or not all(1 <= at_s <= AT_S_MAX for at_s in times_s):
        raise ValueError(f"times must rise, from 1s, which leaves a quiet window, to {AT_S_MAX}s")
    return events


def parts_of(text: str) -> list[str]:
    """Split a list at semicolons and line ends, and drop its comments. A file's name may contain a ``#``."""
    found = (part for line in text.splitlines() for part in re.findall(r"#.*|(\s*@[^;]*|[^;#]+)", line))
    return [part.strip() for part in found if part.strip()]


def _read(name: str) -> str:
    try:
        with expand_home(name).open("rb") as file:
            if len(content := file.read(FILE_BYTES_MAX + 1)) > FILE_BYTES_MAX:
                raise ValueError(f"{name} is too long for a list of events")
        return decoded(content)
    except (OSError, NoText) as error:
        raise ValueError(f"{name} cannot be read: {error}") from error


def _event(text: str) -> Event:
    timed = _AT.fullmatch(text)
    event = Event(timed[2], seconds_in(timed[1], needs_unit=True)) if timed else Event(text)
    if timed and math.isnan(event.at_s or 0.0):
        raise ValueError(f"{text!r} is no event: {quoted(timed[1])} is not a time, written as {TIMES_WITH_UNIT}")
    verb = event.verb
    words = event.words
    if verb not in FORMS:
        raise ValueError(
            f"{text!r} is no event: there are {', '.join(map(first_name, FORMS))}, each also behind 'at 20s'; "
            f"the lists {', '.join(NAMED)}; and @FILE"
        )
    forms = FORMS[verb]
    try:
        if verb == "flood":
            flood.parse(" ".join(words))
            return event
        if any(len(form.split()) == len(words) and all(map(_fits, form.split(), words)) for form in forms):
            return event
    except UsageError as error:
        raise ValueError(f"{text!r}: {error}") from error
    usage = " or ".join(f"{event.command.split()[0]} {form}".strip() for form in forms)
    roles = ", ".join(selectors.ROLES)
    raise ValueError(f"{text!r}: expected {usage}. Nodes are n1, n2, …; roles {roles}")


def _fits(kind: str, word: str) -> bool:
    return _PARSERS[kind](word) >= 0 if kind in _PARSERS else bool(re.fullmatch(_PATTERNS[kind], word))


def check_names(events: tuple[Event, ...], nodes: list[str]) -> None:
    """Raise ValueError if an event names a node that is not in ``nodes`` and that no earlier event can have added."""
    for event in events:
        if event.command == "add":
            return
        if unknown := [name for name in re.findall(rf"\b{_NAME}\b", event.command) if name not in nodes]:
            raise ValueError(f"{event.command!r}: there is no {unknown[0]}, only {', '.join(nodes)}")


def left_out(events: Sequence[Event], lacks: Callable[[Event], str]) -> list[str]:
    """Return for each event the reason why it is skipped, or "" if it is carried out.

    ``lacks`` returns the reason why the cluster does not support an event. A command such as ``heal`` is skipped too if
    all the faults that it would end were skipped.
    """
    reasons: list[str] = []
    open_faults: dict[str, list[str]] = {}
    for event in events:
        reason = lacks(event)
        ended = open_faults.pop(event.verb, [])
        if not reason and ended and all(ended):
            reason = "the fault that it ends is left out"
        if event.verb in ENDED_BY:
            open_faults.setdefault(ENDED_BY[event.verb], []).append(reason)
        reasons.append(reason)
    return reasons
