"""Computes what each event of a test cost the requests in its window, and formats the table of that. Pure.

A request belongs to the window in which it was meant to start. Times are of the wall clock, the only clock that
several processes share.
"""

from __future__ import annotations

import math
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field
from operator import attrgetter
from typing import Any, NamedTuple

from dkv_harness.measures import wording
from dkv_harness.measures.measurements import EventList, EventRow
from dkv_harness.terminal import table

SLOW_S = 0.05
"""A request that takes longer is slow: ten times a usual one, and less than any election timeout."""
SLICE_S, DISTURBED_SHARE, USUAL_FACTOR = 0.25, 0.1, 2.0
"""A slice of a window is disturbed if over this share of its requests, and more than one, fail or take over so many
times the quiet window's p99. By chance under 1 % do."""
END_S = 1.0
"""If so much of a window's end is disturbed as a whole, latency has not recovered."""


class Request(NamedTuple):
    """One read or write. ``began_s`` is its intended start; ``code`` is that of its failure, "" if it succeeded."""

    began_s: float
    took_s: float
    is_write: bool
    code: str


class RequestLog:
    """Every read and write of a test, in the order in which they were noted.

    They lie in an array, since the garbage collector's passes over so many objects would stall the load generator.
    """

    def __init__(self) -> None:
        self._numbers = array("d")
        """Start, duration and whether it is a write, of each request in turn."""
        self._codes: list[str] = []

    def __len__(self) -> int:
        return len(self._codes)

    def note(self, began_s: float, took_s: float, is_write: bool, code: str) -> None:
        """Add a request that has ended; the arguments are the fields of ``Request``."""
        self._numbers.extend((began_s, took_s, is_write))
        self._codes.append(code)

    def take(self) -> Sequence[Any]:
        """Remove the requests, and return them as plain values for another log's ``add``."""
        taken = list(self._numbers), self._codes
        self._numbers, self._codes = array("d"), []
        return taken

    def add(self, taken: Sequence[Any]) -> None:
        """Append the requests of another process."""
        self._numbers.extend(taken[0])
        self._codes += taken[1]

    def ended_between(self, from_s: float, to_s: float) -> list[Request]:
        """Found by bisection, so the bounds blur by as much as another process's requests come late."""
        numbers, indexes = self._numbers, range(len(self))
        first, end = (
            bisect_left(indexes, s, key=lambda i: numbers[3 * i] + numbers[3 * i + 1]) for s in (from_s, to_s)
        )
        return self.requests(first, end)

    def requests(self, first: int = 0, end: int | None = None) -> list[Request]:
        """All requests, or those from the index ``first`` to before ``end``."""
        numbers = self._numbers[3 * first : None if end is None else 3 * end]
        return [*map(Request, numbers[::3], numbers[1::3], map(bool, numbers[2::3]), self._codes[first:end])]


@dataclass(slots=True)
class EventWindow:
    """The time that belongs to one event: from shortly before its command until the next window."""

    command: str
    from_s: float = 0
    at_s: float = 0
    """When the event began; 0 if it has not. That is when its command was given, or was over if it ends a fault."""
    to_s: float | None = None
    """None while the window is open."""
    error: str = ""
    """Why the command was not carried out."""
    left_out: str = ""
    """Why the system cannot have this event. Unlike an error, that does not fail a test."""
    nodes: tuple[str, ...] = ()
    """The nodes that the command acted upon."""
    given_s: float = 0
    done_s: float = 0
    """When the command was given, and when it was over."""

    @property
    def title(self) -> str:
        """The command, and the nodes that its roles stood for."""
        is_named = set(self.nodes) <= set(self.command.replace(",", " ").replace("/", " ").split())
        return self.command if is_named else f"{self.command} ({', '.join(self.nodes)})"


@dataclass(frozen=True, slots=True)
class KindCost:
    """The figures of one window's writes, or of its reads. Percentiles are of the requests that succeeded."""

    requests: int
    failed: int
    stall_ms: float
    """The longest wait for a result; see ``_stalls_s``."""
    slow_per_cent: float
    p50_ms: float | None
    p99_ms: float | None
    end_p50_ms: float | None
    """The median of the window's last third, which shows whether the cluster got over a fault that lasts."""
    median_recovery_ms: float | None
    """From the command until the median stays within twice the quiet window's."""


@dataclass(frozen=True, slots=True)
class Cost:
    """One row of the table. A figure is None if there was nothing to measure, and infinite for "never"."""

    window: EventWindow
    writes: KindCost | None = None
    reads: KindCost | None = None
    slow_per_cent: float | None = None
    p99_ms: float | None = None
    rate_per_s: float | None = None
    recovery_ms: float | None = None
    disturbed_from_s: float | None = None
    """The intended start of the first request that the event delayed, if it disturbed any slice."""
    failures: Counter[str] = field(default_factory=Counter)
    error: str = ""

    @property
    def command(self) -> str:
        return self.window.command

    @property
    def requests(self) -> int:
        return sum(kind.requests for kind in (self.writes, self.reads) if kind)

    @property
    def write_stall_ms(self) -> float | None:
        return self.writes.stall_ms if self.writes else None

    @property
    def read_stall_ms(self) -> float | None:
        return self.reads.stall_ms if self.reads else None

    @property
    def stall_ms(self) -> float | None:
        """The longer of the two."""
        return max((kind.stall_ms for kind in (self.writes, self.reads) if kind), default=None)


def costs(requests: Sequence[Request], windows: Sequence[EventWindow], quiet: Cost | None = None) -> list[Cost]:
    """A row for each window. Unless the ``quiet`` row is given, the first window is the quiet one."""
    ordered = sorted(requests)
    stalls_s, rows = _stalls_s(ordered), list[Cost]()
    ended_s = sorted(each.began_s + each.took_s for each in ordered if not each.code)
    for window in windows:
        if window.left_out:
            rows.append(Cost(window))
        elif window.error or window.to_s is None:
            rows.append(Cost(window, error=window.error or "the test ended before its window did"))
        else:
            times_s = (window.from_s, window.to_s)
            own = slice(*(bisect_left(ordered, at_s, key=attrgetter("began_s")) for at_s in times_s))
            succeeded = bisect_left(ended_s, window.to_s) - bisect_left(ended_s, window.from_s)
            rate_per_s = succeeded / max(window.to_s - window.from_s, 1e-9)
            rows.append(_cost(window, ordered[own], stalls_s[own], rate_per_s, quiet))
        quiet = quiet or rows[0]
    return rows


def _cost(
    window: EventWindow, own: Sequence[Request], stalls_s: Sequence[float], rate_per_s: float, quiet: Cost | None
) -> Cost:
    def kind(is_write: bool, usual: KindCost | None) -> KindCost | None:
        stall_s = max((s for each, s in zip(own, stalls_s, strict=True) if each.is_write == is_write), default=None)
        those = [each for each in own if each.is_write == is_write]
        return None if stall_s is None else _kind_cost(window, those, stall_s, usual)

    from_s = recovery_ms = None
    if own and quiet and quiet.p99_ms:
        from_s, recovery_ms = _disturbance(own, window, USUAL_FACTOR * quiet.p99_ms / 1e3, DISTURBED_SHARE)
    return Cost(
        window,
        writes=kind(True, quiet.writes if quiet else None),
        reads=kind(False, quiet.reads if quiet else None),
        slow_per_cent=100 * _beyond(own, SLOW_S) / len(own) if own else None,
        p99_ms=_percentile_ms(own, 99),
        rate_per_s=rate_per_s,
        recovery_ms=recovery_ms,
        disturbed_from_s=from_s,
        failures=Counter(each.code for each in own if each.code),
    )


def _kind_cost(window: EventWindow, own: Sequence[Request], stall_s: float, usual: KindCost | None) -> KindCost:
    limit_s = USUAL_FACTOR * usual.p50_ms / 1e3 if usual and usual.p50_ms else None
    return KindCost(
        requests=len(own),
        failed=sum(bool(each.code) for each in own),
        stall_ms=stall_s * 1e3,
        slow_per_cent=100 * _beyond(own, SLOW_S) / len(own),
        p50_ms=_percentile_ms(own, 50),
        p99_ms=_percentile_ms(own, 99),
        end_p50_ms=_percentile_ms(own[len(own) * 2 // 3 :], 50),
        median_recovery_ms=_disturbance(own, window, limit_s, 0.5)[1] if limit_s else None,
    )


def _percentile_ms(requests: Sequence[Request], per_cent: float) -> float | None:
    took_s = sorted(each.took_s for each in requests if not each.code)
    return took_s[math.ceil(len(took_s) * per_cent / 100) - 1] * 1e3 if took_s else None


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
    """How many requests failed or took longer than ``limit_s``."""
    return sum(bool(each.code) or each.took_s > limit_s for each in requests)


def _disturbance(
    own: Sequence[Request], window: EventWindow, limit_s: float, share: float
) -> tuple[float | None, float]:
    """When the first request beyond the limit began, of the first disturbed slice; and the milliseconds from the
    command to the last such request of the last disturbed slice. Slices are counted back from the window's end."""

    def is_disturbed(requests: Sequence[Request]) -> bool:
        return _beyond(requests, limit_s) > max(1, share * len(requests))

    slices: dict[int, list[Request]] = {}
    for each in own:
        slices.setdefault(int((own[-1].began_s - each.began_s) / SLICE_S), []).append(each)
    late = [each for those in slices.values() if is_disturbed(those) for each in those if _beyond([each], limit_s)]
    if not late:
        return None, 0.0
    if is_disturbed(slices[0]) and is_disturbed([each for each in own if own[-1].began_s - each.began_s < END_S]):
        return late[0].began_s, math.inf
    return late[0].began_s, max(0.0, (late[-1].began_s - window.at_s) * 1e3)


HEAD = (
    ("", "", "stall ms", "", "slow %", "", "", "", "", ""),
    ("", "event", "writes", "reads", "writes", "reads", "p99 ms", "per s", "recovery", "failures"),
)
TITLES = (
    *("", "event", "write stall ms", "read stall ms", "slow writes %", "slow reads %"),
    *HEAD[1][-4:],
)
"""The same columns with one line each, for a page."""


def lines(rows: Sequence[Cost]) -> Iterator[str]:
    """The table, and below it why an event has no figures."""
    yield from table([*HEAD, *(cells(number, row) for number, row in enumerate(rows))])
    yield from remarks(rows)


def remarks(rows: Sequence[Cost]) -> Iterator[str]:
    """A sentence for each event that has no figures."""
    for number, row in enumerate(rows):
        if row.window.left_out:
            yield f"event {number}, {row.command}, is left out: {row.window.left_out}"
        elif row.error and number:
            yield f"event {number} MISSED: {row.error}"


def cells(number: int, row: Cost) -> tuple[str, ...]:
    """The texts of a row, in the order of ``HEAD``."""
    slow = (kind.slow_per_cent if kind else None for kind in (row.writes, row.reads))
    figures = (row.write_stall_ms, row.read_stall_ms, *slow, row.p99_ms, row.rate_per_s)
    recovery = "" if row.recovery_ms is None else f"{row.recovery_ms / 1e3:.2f} s"
    return (
        str(number or ""),
        row.window.title,
        *(wording.NOTHING if figure is None else wording.number(figure) for figure in figures),
        "never" if row.recovery_ms == math.inf else recovery,
        ", ".join(f"{count:,} {code}" for code, count in row.failures.most_common()),
    )


def kept_rows(listed: EventList, system: str, round_: int, rows: Sequence[Cost], zero_s: float) -> list[EventRow]:
    """The table of one round of ``bench``, or of a load test, as a run keeps it."""
    return [EventRow(listed, system, round_, _document(number, row, zero_s)) for number, row in enumerate(rows)]


def _document(number: int, row: Cost, zero_s: float) -> dict[str, Any]:
    """A row for programs, with times since ``zero_s``. JSON has no infinity, so such a figure is "never"."""

    def plain(figures: dict[str, Any]) -> dict[str, Any]:
        floats = {name: value for name, value in figures.items() if isinstance(value, float)}
        return figures | {name: "never" if math.isinf(value) else round(value, 3) for name, value in floats.items()}

    window = row.window
    times_s = {"from_s": window.from_s, "at_s": window.at_s, "to_s": window.to_s}
    names = ("requests", "stall_ms", "slow_per_cent", "p99_ms", "rate_per_s", "recovery_ms")
    return {
        "number": number,
        "command": window.command,
        "nodes": window.nodes,
        **plain({name: at_s - zero_s if at_s else None for name, at_s in times_s.items()}),
        **plain({name: getattr(row, name) for name in names}),
        "failures": dict(row.failures),
        "writes": row.writes and plain(asdict(row.writes)),
        "reads": row.reads and plain(asdict(row.reads)),
        "error": row.error,
        "left_out": window.left_out,
    }
