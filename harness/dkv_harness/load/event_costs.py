"""What each event of a test has cost its requests, and the table of that. Pure.

A request belongs to the window in which it was meant to start. Times are of the wall clock, as in the timeline.
"""

from __future__ import annotations

import math
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, NamedTuple

from dkv_harness.measures import wording
from dkv_harness.terminal import table

WRITES = frozenset(f"kv:{name}" for name in ("set", "delete", "txn", "rmw"))
READS = frozenset(("kv:get", "kv:scan"))
SLOW_S = 0.05
"""A request that takes longer is slow: ten times a usual one, and less than any timeout of an election."""
SLICE_S, DISTURBED_SHARE, USUAL_FACTOR = 0.25, 0.1, 2.0
"""Latency is not as before during a slice in which over this share of the requests, and more than one, fail or take
over so many times the quiet window's p99. By chance under 1 % do."""
END_S = 1.0
"""If so much of a window's end is disturbed as a whole, latency has not recovered."""


class Request(NamedTuple):
    """``code`` is that of its failure, "" if it succeeded."""

    began_s: float
    took_s: float
    is_write: bool
    code: str


class RequestLog:
    """Every read and write of a test. They lie in an array, since the garbage collector's passes over so many objects
    would be stalls of the generator's own."""

    def __init__(self) -> None:
        self._numbers = array("d")
        """Start, duration and whether it is a write, of each request in turn."""
        self._codes: list[str] = []

    def note(self, name: str, began_s: float, took_s: float, code: str) -> None:
        """Keep a request of Locust's ``name``, if it is a read or a write of keys."""
        if name in WRITES or name in READS:
            self._numbers.extend((began_s, took_s, name in WRITES))
            self._codes.append(code)

    def take(self) -> Sequence[Any]:
        """Remove the requests, and return them as plain values for the master's ``add``."""
        taken = list(self._numbers), self._codes
        self._numbers, self._codes = array("d"), []
        return taken

    def add(self, taken: Sequence[Any]) -> None:
        """Count a worker's requests in."""
        self._numbers.extend(taken[0])
        self._codes += taken[1]

    def requests(self) -> list[Request]:
        numbers = self._numbers
        return [*map(Request, numbers[::3], numbers[1::3], map(bool, numbers[2::3]), self._codes)]


@dataclass(slots=True)
class EventWindow:
    """From shortly before an event's command, given ``at_s``, until the next window. It is open while ``to_s`` is None.
    ``error``: why the command was not carried out."""

    command: str
    from_s: float
    at_s: float
    to_s: float | None = None
    error: str = ""


@dataclass(frozen=True, slots=True)
class Cost:
    """One row. A figure is None if there was nothing to measure, and infinite for "never"."""

    command: str
    write_stall_ms: float | None = None
    read_stall_ms: float | None = None
    slow_per_cent: float | None = None
    p99_ms: float | None = None
    rate_per_s: float | None = None
    recovery_ms: float | None = None
    requests: int = 0
    failures: Counter[str] = field(default_factory=Counter)
    error: str = ""

    @property
    def stall_ms(self) -> float | None:
        """The longer of the two."""
        return max((ms for ms in (self.write_stall_ms, self.read_stall_ms) if ms is not None), default=None)


def costs(requests: Sequence[Request], windows: Sequence[EventWindow]) -> list[Cost]:
    """A row for each window. The first window is the quiet one."""
    ordered = sorted(requests)
    stalls_s, rows = _stalls_s(ordered), list[Cost]()
    ended_s = sorted(each.began_s + each.took_s for each in ordered if not each.code)
    for window in windows:
        if window.error or window.to_s is None:
            rows.append(Cost(window.command, error=window.error or "the test ended before its window did"))
            continue
        first, last = (bisect_left(ordered, at_s, key=attrgetter("began_s")) for at_s in (window.from_s, window.to_s))
        own = ordered[first:last]
        longest = dict[bool, float]()
        for each, stall_s in zip(own, stalls_s[first:last], strict=True):
            longest[each.is_write] = max(longest.get(each.is_write, 0), stall_s * 1e3)
        took_s = sorted(each.took_s for each in own if not each.code)
        usual_ms = rows[0].p99_ms if rows else None
        rows.append(
            Cost(
                window.command,
                write_stall_ms=longest.get(True),
                read_stall_ms=longest.get(False),
                slow_per_cent=100 * _beyond(own, SLOW_S) / len(own) if own else None,
                p99_ms=took_s[math.ceil(len(took_s) * 0.99) - 1] * 1e3 if took_s else None,
                rate_per_s=(bisect_left(ended_s, window.to_s) - bisect_left(ended_s, window.from_s))
                / max(window.to_s - window.from_s, 1e-9),
                recovery_ms=_recovery_ms(own, window, USUAL_FACTOR * usual_ms / 1e3) if own and usual_ms else None,
                requests=len(own),
                failures=Counter(each.code for each in own if each.code),
            )
        )
    return rows


def _stalls_s(ordered: Sequence[Request]) -> list[float]:
    """How long each request's user went without a result. After a failure that is until a request of the same kind has
    succeeded that began no earlier, so a cluster that refuses quickly does not look better than one that waits."""
    served_s, stalls_s = {True: math.inf, False: math.inf}, []
    for began_s, took_s, is_write, code in reversed(ordered):
        if not code:
            served_s[is_write] = min(served_s[is_write], began_s + took_s)
        stalls_s.append(max(took_s, served_s[is_write] - began_s) if code else took_s)
    return stalls_s[::-1]


def _beyond(requests: Sequence[Request], limit_s: float) -> int:
    return sum(bool(each.code) or each.took_s > limit_s for each in requests)


def _recovery_ms(own: Sequence[Request], window: EventWindow, limit_s: float) -> float:
    """From the command to the start of the last request that was disturbed, in the last slice that was."""

    def is_disturbed(requests: Sequence[Request]) -> bool:
        return _beyond(requests, limit_s) > max(1, DISTURBED_SHARE * len(requests))

    slices: dict[int, list[Request]] = {}
    for each in own:
        slices.setdefault(int((own[-1].began_s - each.began_s) / SLICE_S), []).append(each)
    if is_disturbed(slices[0]) and is_disturbed([each for each in own if own[-1].began_s - each.began_s < END_S]):
        return math.inf
    last = next((slices[back] for back in sorted(slices) if is_disturbed(slices[back])), [])
    return max([0.0, *((each.began_s - window.at_s) * 1e3 for each in last if _beyond([each], limit_s))])


HEAD = ("", "event", "write stall ms", "read stall ms", "slow %", "p99 ms", "per s", "recovery", "failures")


def lines(rows: Sequence[Cost]) -> Iterator[str]:
    """The table, and below it why an event has no figures."""
    yield from table([HEAD, *(_texts(number, row) for number, row in enumerate(rows))])
    yield from (f"event {number} MISSED: {row.error}" for number, row in enumerate(rows) if row.error and number)


def _texts(number: int, row: Cost) -> tuple[str, ...]:
    figures = (row.write_stall_ms, row.read_stall_ms, row.slow_per_cent, row.p99_ms, row.rate_per_s)
    recovery = "" if row.recovery_ms is None else f"{row.recovery_ms / 1e3:.2f} s"
    return (
        str(number or ""),
        row.command,
        *(wording.NOTHING if figure is None else wording.number(figure) for figure in figures),
        "never" if row.recovery_ms == math.inf else recovery,
        ", ".join(f"{count:,} {code}" for code, count in row.failures.most_common()),
    )
