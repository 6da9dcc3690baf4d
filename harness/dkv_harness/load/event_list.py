"""The list of ``--dkv-events``: commands of the testbed, read and checked before any load."""

from __future__ import annotations

import re
import signal
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

from dkv_harness.cluster import membership, moves, partitions, selectors
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.errors import UsageError

EVENTS_MAX, AT_S_MAX, FILE_BYTES_MAX = 200, 3_600, 64 * 1024
"""Each request of a test with events is kept until its end, so the test has to be short."""

_ROLES = ("leader", "follower")
_CHURN = [
    *(each for verb in ("stop", "kill") for role in _ROLES for each in (f"{verb} {role}", "start all")),
    *("restart leader", "restart follower", "transfer", "roll all", "add", "leave follower"),
]
_FAULTS = {"pause {}": "resume all"} | dict.fromkeys(
    ("isolate {}", "slow-disk {} 200ms", "slow {} 100ms", "throttle {} 10%"), "heal"
)
_SLOW = [each for role in _ROLES for fault, end in _FAULTS.items() for each in (fault.format(role), end)]
NAMED = {"churn": _CHURN, "slow": _SLOW, "all": _CHURN + _SLOW}


class Command(NamedTuple):
    """``forms``: the words that may follow the verb. ``act`` takes the cluster and those words."""

    forms: tuple[str, ...]
    act: Callable[..., list[str]]


def _with_groups(change: Callable[..., list[str]]) -> Callable[..., list[str]]:
    return lambda cluster, *words: change(cluster, *words) + moves.after_change(cluster)


_ONE = ("SELECTOR",)
COMMANDS: Mapping[str, Command] = {
    "kill": Command(_ONE, lambda cluster, selector: cluster.kill(selector, int(signal.SIGKILL))),
    "stop": Command(_ONE, Cluster.stop),
    "start": Command(_ONE, Cluster.start),
    "restart": Command(_ONE, Cluster.restart),
    "roll": Command(_ONE, Cluster.restart_in_turn),
    "pause": Command(_ONE, Cluster.pause),
    "resume": Command(_ONE, Cluster.resume),
    "add": Command(("",), _with_groups(membership.add)),
    "leave": Command(_ONE, _with_groups(membership.leave)),
    "remove": Command(("NAME",), _with_groups(membership.remove)),
    "transfer": Command(("", "NAME"), lambda cluster, name=None: membership.transfer(cluster, name)),
    "isolate": Command(_ONE, partitions.isolate),
    "partition": Command(("SIDES",), partitions.partition),
    "cut": Command(("SELECTOR SELECTOR",), partitions.cut),
    "slow": Command(
        ("SELECTOR DELAY", "SELECTOR SELECTOR DELAY"),
        lambda cluster, *words: partitions.slow(cluster, words[:-1], words[-1]),
    ),
    "slow-disk": Command(("SELECTOR DELAY",), partitions.slow_disk),
    "throttle": Command(("SELECTOR SHARE",), partitions.throttle),
    "heal": Command(
        ("", "SELECTOR SELECTOR"),
        lambda cluster, *ends: partitions.mend(cluster, *ends) if ends else partitions.heal(cluster),
    ),
}
_NAME = r"n[1-9]\d*"
_TERM = f"({_NAME}|{'|'.join(selectors.ROLES)}|leader:[1-9]\\d*)"
_PATTERNS = {"NAME": _NAME, "SELECTOR": f"{_TERM}(,{_TERM})*", "SIDES": f"{_TERM}([,/]{_TERM})*"}
_PARSERS: Mapping[str, Callable[[str], float]] = {"DELAY": partitions.parse_duration, "SHARE": partitions.parse_share}
_AT = re.compile(r"at (\d{1,9}(?:\.\d+)?)(s|m) (.*)")


class Event(NamedTuple):
    """One command. ``at_s`` counts from the start of the load; None is after the window before."""

    command: str
    at_s: float | None = None

    def __str__(self) -> str:
        return self.command if self.at_s is None else f"at {self.at_s:f}".rstrip("0").rstrip(".") + f"s {self.command}"

    def happen(self, cluster: Cluster) -> list[str]:
        """Carry the command out, and return its sentences when it is over. Raises HarnessError."""
        verb, *words = self.command.split()
        return COMMANDS[verb].act(cluster, *words)


def parse_events(text: str) -> tuple[Event, ...]:
    """Commands and names of lists, with semicolons or line ends between them; or ``@FILE``. Raises ValueError."""
    lines = (_read(text.strip()[1:]) if text.strip().startswith("@") else text).splitlines()
    parts = [" ".join(part.split()) for line in lines for part in line.partition("#")[0].split(";")]
    events = tuple(_event(each) for part in parts if part for each in NAMED.get(part, [part]))
    if not 1 <= len(events) <= EVENTS_MAX:
        raise ValueError(f"--dkv-events: expected 1 to {EVENTS_MAX} events, such as 'kill leader; start all' or churn")
    times_s = [event.at_s for event in events if event.at_s is not None]
    if times_s != sorted(times_s) or not all(1 <= at_s <= AT_S_MAX for at_s in times_s):
        raise ValueError(f"--dkv-events: times must rise, from 1s, which leaves a quiet window, to {AT_S_MAX}s")
    return events


def _read(name: str) -> str:
    try:
        with Path(name).open("rb") as file:
            if len(content := file.read(FILE_BYTES_MAX + 1)) > FILE_BYTES_MAX:
                raise ValueError(f"--dkv-events: {name} is too long for a list of events")
        return content.decode("utf-8-sig")
    except (OSError, UnicodeError) as error:
        raise ValueError(f"--dkv-events: {name} cannot be read: {error}") from error


def _event(text: str) -> Event:
    timed = _AT.fullmatch(text)
    event = Event(timed[3], float(timed[1]) * (60 if timed[2] == "m" else 1)) if timed else Event(text)
    verb, *words = event.command.split()
    if verb not in COMMANDS:
        raise ValueError(
            f"--dkv-events: {text!r} is no event: there are {', '.join(COMMANDS)}, each also behind 'at 20s'; the "
            f"lists {', '.join(NAMED)}; and @FILE"
        )
    forms = COMMANDS[verb].forms
    try:
        if any(len(form.split()) == len(words) and all(map(_fits, form.split(), words)) for form in forms):
            return event
    except UsageError as error:
        raise ValueError(f"--dkv-events: {text!r}: {error}") from error
    usage = " or ".join(f"{verb} {form}".strip() for form in forms)
    roles = ", ".join(selectors.ROLES)
    raise ValueError(f"--dkv-events: {text!r}: expected {usage}. Nodes are n1, n2, …; roles {roles}")


def _fits(kind: str, word: str) -> bool:
    return _PARSERS[kind](word) >= 0 if kind in _PARSERS else bool(re.fullmatch(_PATTERNS[kind], word))


def check_names(events: tuple[Event, ...], nodes: list[str]) -> None:
    """Raises ValueError for a node that is not among ``nodes`` and that no earlier event can have added."""
    for event in events:
        if event.command == "add":
            return
        if unknown := [name for name in re.findall(rf"\b{_NAME}\b", event.command) if name not in nodes]:
            raise ValueError(f"--dkv-events: {event.command!r}: there is no {unknown[0]}, only {', '.join(nodes)}")
