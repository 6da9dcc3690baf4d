"""Measures how each event of a test affected the requests, and formats the results as a table. Pure.

An event is a command given to a cluster under load, such as ``kill leader``. Each event has a window, the period in
which its effect is measured. The first window of a test has no event: this quiet window is the baseline.

A request belongs to the window in which it was scheduled to start. Times are wall-clock times, because several
processes share no other clock.
"""

from __future__ import annotations

import math
import textwrap
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from operator import attrgetter
from typing import Any, NamedTuple

from dkv.notation import counted
from dkv_harness import node_names
from dkv_harness.cluster.flood import Tally
from dkv_harness.measures import wording
from dkv_harness.measures.measurements import EventList, EventRow
from dkv_harness.report.statistics import percentile
from dkv_harness.terminal import clean, table

SLOW_S = 0.05
"""A request that takes longer than this is slow: ten times a usual latency, and below any election timeout."""
SLICE_S, DISTURBED_SHARE, USUAL_FACTOR = 0.25, 0.1, 2.0
"""To find when latency recovers, a window is cut into slices of SLICE_S. A request is late if it fails or takes more
than USUAL_FACTOR times the quiet window's p99; without an event, under 1 % are. A slice is disturbed if at least two,
and more than DISTURBED_SHARE, of its requests are late.
"""
END_S = 1.0
"""Latency never recovered if a window's last slice is disturbed, and so are its last END_S seconds as a whole."""
HELD_SHARE_MAX = 0.5
"""The greatest share of a window's requests whose delay by the load generator is left out. Beyond it too few are left
to show a stall, so all latencies count in full.
"""
LATE_S = 0.05
"""A timed event that comes later than this gets a remark."""
COLUMNS_MAX, TITLE_MAX = 120, 32
"""The widths in a terminal of a row and of its title. A remark has what is cut off."""
WARM_UP, REST = "warm-up", "rest"
"""The rows of the requests before the quiet window, and of all others that are in no window, as after the last."""


class Request(NamedTuple):
    """One read or write. ``began_s`` is its scheduled start; ``code`` is its error code, or "" if it succeeded."""

    began_s: float
    took_s: float
    is_write: bool
    code: str
    held_s: float = 0.0
    """The part of ``took_s`` for which the load generator stood still or caught up, and not the system."""
    is_open: bool = False
    """Whether it had not ended when the test did. ``took_s`` is then its age."""


class RequestLog:
    """Every read and write of a test, in the order in which they were added.

    The numbers are stored in an array. With one object per request, garbage collection would stall the load generator.
    """

    def __init__(self) -> None:
        self._numbers = array("d")
        """Four numbers per request: its start, its duration, 1 if it is a write, and ``held_s``."""
        self._codes: list[str] = []

    def __len__(self) -> int:
        return len(self._codes)

    def note(self, began_s: float, took_s: float, is_write: bool, code: str, held_s: float = 0.0) -> None:
        """Add a request that has ended; the arguments are the fields of ``Request``."""
        self._numbers.extend((began_s, took_s, is_write, held_s))
        self._codes.append(code)

    def take(self) -> Sequence[Any]:
        """Empty the log, and return its requests as plain values that another log's ``add`` accepts."""
        taken = list(self._numbers), self._codes
        self._numbers, self._codes = array("d"), []
        return taken

    def add(self, taken: Sequence[Any]) -> None:
        """Append the requests that ``take`` returned in another process."""
        self._numbers.extend(taken[0])
        self._codes += taken[1]

    def ended_between(self, from_s: float, to_s: float) -> list[Request]:
        """Return the requests that ended between ``from_s`` and ``to_s``.

        The binary search assumes that the log is ordered by end time. Other processes' requests are appended with a
        delay, so the bounds may be off by that delay.
        """
        numbers, indexes = self._numbers, range(len(self))
        first, end = (
            bisect_left(indexes, s, key=lambda i: numbers[4 * i] + numbers[4 * i + 1]) for s in (from_s, to_s)
        )
        return self.requests(first, end)

    def requests(self, first: int = 0, end: int | None = None) -> list[Request]:
        """Return the requests in the slice ``[first:end]`` of the log; by default all of them."""
        numbers = self._numbers[4 * first : None if end is None else 4 * end]
        codes = self._codes[first:end]
        return [*map(Request, numbers[::4], numbers[1::4], map(bool, numbers[2::4]), codes, numbers[3::4])]


@dataclass(slots=True)
class EventWindow:
    """One event and the period in which its effect is measured: from shortly before its command to the next window."""

    command: str
    from_s: float = 0
    at_s: float = 0
    """When the command's first act began, or ``done_s`` for a command that ends a fault; 0 before it has come."""
    to_s: float | None = None
    """None while the window is open."""
    error: str = ""
    """Why the command was not carried out; "" if it was."""
    left_out: str = ""
    """Why the system under test does not support this event, if so. Unlike ``error``, this does not fail a test."""
    nodes: tuple[str, ...] = ()
    """The nodes that the command acted upon."""
    due_s: float = 0
    done_s: float = 0
    """``due_s`` is the time that the list names for the command, if any, and ``done_s`` is when it finished."""
    warnings: tuple[str, ...] = ()
    """What the command could not do in full."""
    floods: tuple[Tally, ...] = ()
    """What each flood got done in this window."""
    flood_trouble: str = ""
    """Why the flood that this event began was none. It fails a test as ``error`` does, but the row has figures."""

    @property
    def title(self) -> str:
        """The command, followed by the affected nodes unless it names them all (it may name a role, such as leader)."""
        is_named = set(self.nodes) <= set(self.command.replace(",", " ").replace("/", " ").split())
        return self.command if is_named else f"{self.command} ({node_names.listed(self.nodes, ', ')})"


@dataclass(frozen=True, slots=True)
class KindCost:
    """The results for one kind of request (writes or reads) in one window. Percentiles leave failures out."""

    requests: int
    failed: int
    stall_ms: float
    """The longest time that a user went without a successful result; see ``_stalls_s``."""
    slow_per_cent: float
    p50_ms: float | None
    p99_ms: float | None
    end_p50_ms: float | None
    """The median latency of the last third of the requests. It shows whether the cluster adapted to a lasting fault."""
    median_recovery_ms: float | None
    """The time from the event until the median latency stays within USUAL_FACTOR times that of the quiet window."""


@dataclass(frozen=True, slots=True)
class Cost:
    """One row of the table: the results of one window.

    A value is None if there was nothing to measure. An infinite time means "never".
    """

    window: EventWindow
    writes: KindCost | None = None
    reads: KindCost | None = None
    slow_per_cent: float | None = None
    p99_ms: float | None = None
    rate_per_s: float | None = None
    recovery_ms: float | None = None
    disturbed_from_s: float | None = None
    """The scheduled start of the first request that the event delayed; None if no slice was disturbed."""
    failures: Counter[str] = field(default_factory=Counter)
    error: str = ""
    held: int = 0
    """The number of requests that the load generator delayed."""
    outside: Mapping[str, Cost] = field(default_factory=dict)
    """The rows WARM_UP and REST, if they have requests. The quiet row holds them, since they have no numbers."""
    waiting_ms: Mapping[bool, float] = field(default_factory=dict)
    """For writes (True) and reads: this window's longest wait that never ended, or that was a stream's pause."""

    @property
    def command(self) -> str:
        return self.window.command

    @property
    def requests(self) -> int:
        return sum(kind.requests for kind in (self.writes, self.reads) if kind)

    @property
    def write_stall_ms(self) -> float | None:
        return _longest(self.writes.stall_ms if self.writes else None, self.waiting_ms.get(True))

    @property
    def read_stall_ms(self) -> float | None:
        return _longest(self.reads.stall_ms if self.reads else None, self.waiting_ms.get(False))

    @property
    def stall_ms(self) -> float | None:
        """The longer of ``write_stall_ms`` and ``read_stall_ms``."""
        return _longest(self.write_stall_ms, self.read_stall_ms)


def _longest(*times_ms: float | None) -> float | None:
    return max((ms for ms in times_ms if ms is not None), default=None)


def costs(requests: Sequence[Request], windows: Sequence[EventWindow], quiet: Cost | None = None) -> list[Cost]:
    """Compute a table row for each window. The baseline is the row ``quiet``, or by default the first window's row."""
    ordered = sorted(requests)
    stalls_s, rows = _stalls_s(ordered), list[Cost]()
    ended_s = sorted(each.began_s + each.took_s for each in ordered if not each.code and not each.is_open)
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


def with_outside(rows: Sequence[Cost], requests: Sequence[Request]) -> list[Cost]:
    """Return the table with rows for those of ``requests`` that are in none yet.

    Their stalls end with the test at the latest, since no success can follow a failure at its very end.
    """
    if not rows or not (ordered := sorted(requests)):
        return [*rows]
    begins_s, names = [each.began_s for each in ordered], [REST] * len(ordered)
    spans = [("", row.window.from_s, row.window.to_s or 0) for row in rows if row.requests]
    for name, from_s, to_s in ((WARM_UP, -math.inf, rows[0].window.from_s), *spans):
        first, end = bisect_left(begins_s, from_s), bisect_left(begins_s, to_s)
        names[first:end] = [name] * (end - first)
    stalls_s, ended_s, outside = _stalls_s(ordered), max(each.began_s + each.took_s for each in ordered), {}
    for name in (WARM_UP, REST):
        if own := [index for index, each in enumerate(names) if each == name]:
            own_s = [min(stalls_s[index], ended_s - begins_s[index]) for index in own]
            outside[name] = _cost(EventWindow(name), [ordered[index] for index in own], own_s, None, None)
    return [replace(rows[0], outside=outside), *rows[1:]]


def numbered(rows: Sequence[Cost]) -> list[tuple[int, Cost]]:
    """Return all rows in the order in which they are shown. Those of no event have the number 0."""
    first, last = ([(0, row.outside[name]) for row in rows if name in row.outside] for name in (WARM_UP, REST))
    return [*first, *enumerate(rows), *last]


def _cost(
    window: EventWindow, own: Sequence[Request], stalls_s: Sequence[float], rate_per_s: float | None, quiet: Cost | None
) -> Cost:
    held = sum(each.held_s > 0 for each in own)
    if held <= HELD_SHARE_MAX * len(own):
        stalls_s = [stall_s - each.held_s for each, stall_s in zip(own, stalls_s, strict=True)]
        own = [each._replace(took_s=each.took_s - each.held_s) if each.held_s else each for each in own]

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
        error=window.flood_trouble,
        held=held,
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
    took_s = sorted(each.took_s for each in requests if each.took_s and (each.is_open or not each.code))
    return percentile(took_s, per_cent / 100) * 1e3 if took_s else None


def _stalls_s(ordered: Sequence[Request]) -> list[float]:
    """Return, for each request, how many seconds its user went without a successful result.

    For a success that is its latency. For a failure it lasts until a request of the same kind (read or write) succeeds
    that began no earlier. So a cluster that refuses requests quickly does not look better than one that makes them
    wait. For an open request it is the age.
    """
    served_s, stalls_s = {True: math.inf, False: math.inf}, []
    for began_s, took_s, is_write, code, _, is_open in reversed(ordered):
        if not code and not is_open:
            served_s[is_write] = min(served_s[is_write], began_s + took_s)
        stalls_s.append(max(took_s, served_s[is_write] - began_s) if code and not is_open else took_s)
    return stalls_s[::-1]


def _beyond(requests: Sequence[Request], limit_s: float) -> int:
    """Count the requests that failed or took longer than ``limit_s``."""
    return sum(bool(each.code) or each.took_s > limit_s for each in requests)


def _disturbance(
    own: Sequence[Request], window: EventWindow, limit_s: float, share: float
) -> tuple[float | None, float]:
    """Return when the disturbance began, and the recovery time in ms, given the window's requests ``own``.

    A request is late if it failed or took longer than ``limit_s``. A slice is disturbed if at least two, and more than
    ``share``, of its requests are late; slices are counted back from the last request. The disturbance begins with the
    first late request of a disturbed slice, and the recovery time runs from the event to the start of the last one.

    Return (None, 0) if no slice is disturbed. The recovery time is infinite if the window ends disturbed (see END_S).
    """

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
    ("", "", "", "stall", "", "slow %", "", "", "", "", ""),
    ("", "event", "at", "writes", "reads", "writes", "reads", "p99", "per s", "recovery", "failures"),
)
TITLES = ("", "event", "at", "write stall", "read stall", "slow writes %", "slow reads %", *HEAD[1][-4:])
"""The columns of HEAD with one-line titles, for the HTML table."""
LEGEND = f"stall: longest wait; slow: failed or over {SLOW_S * 1e3:g} ms; recovery: time until latency is normal again"


def progress(windows: Sequence[EventWindow], number: int, zero_s: float) -> str:
    """Return the line that is printed when the command of event ``number`` has ended."""
    window = windows[number]
    took_s = window.done_s - window.at_s
    what = window.error or window.title + (f", done after {took_s:.1f} s" if took_s >= 0.1 else "")
    return f"event {number} of {len(windows) - 1} at {window.at_s - zero_s:.1f} s: {what}"


def lines(rows: Sequence[Cost], zero_s: float = 0.0) -> Iterator[str]:
    """Yield the lines of the table, followed by its legend and the ``remarks``. Times count from ``zero_s``."""
    shown, cut_off = list[Sequence[str]](HEAD), []
    for number, row in numbered(rows):
        label, title, *figures, failures = cells(number, row, zero_s)
        if len(title) > TITLE_MAX:
            cut_off.append(f"event {number} is {title}")
            title = f"{title[: TITLE_MAX - 1]}…"
        if failures:
            cut_off.append(f"failures in {_called(number, row)}: {failures}")
        shown.append((label, title, *figures, f"{row.failures.total():,}" if failures else ""))
    yield from table(shown)
    yield LEGEND
    for remark in (*cut_off, *remarks(rows)):
        yield from textwrap.wrap(clean(remark), COLUMNS_MAX, subsequent_indent="  ")


def remarks(rows: Sequence[Cost]) -> Iterator[str]:
    """Yield a sentence for each event that was skipped, late or flooded, and on the load generator's delays."""
    excused, overloaded = 0, []
    for number, row in numbered(rows):
        window = row.window
        if window.left_out:
            yield f"event {number}, {row.command}, is left out: {window.left_out}"
        elif window.due_s and window.at_s - window.due_s > LATE_S:
            yield f"event {number} came {wording.duration((window.at_s - window.due_s) * 1e3)} after its time"
        yield from (f"event {number}: {remark}" for remark in (*window.warnings, *window.floods))
        if row.held > HELD_SHARE_MAX * row.requests:
            overloaded.append(_called(number, row))
        else:
            excused += row.held
    if overloaded:
        yield f"WARNING: the load generator delayed most requests, and these rows contain that: {', '.join(overloaded)}"
    if excused:
        yield f"the load generator itself delayed {counted(excused, 'request')}; the rows leave that delay out"


def _called(number: int, row: Cost) -> str:
    if row.command in (WARM_UP, REST):
        return f"the {row.command}"
    return f"event {number}" if number else "the quiet window"


def cells(number: int, row: Cost, zero_s: float) -> tuple[str, ...]:
    """Format a row as one string per column of HEAD."""

    def shown(figure: float | None, as_text: Callable[[float], str]) -> str:
        return wording.NOTHING if figure is None else as_text(figure)

    recovery = "" if row.recovery_ms is None else wording.duration(row.recovery_ms)
    return (
        str(number or ""),
        row.window.title,
        f"{row.window.at_s - zero_s:.1f} s" if row.window.at_s else "",
        *(shown(ms, wording.duration) for ms in (row.write_stall_ms, row.read_stall_ms)),
        *(shown(kind.slow_per_cent if kind else None, "{:.1f}".format) for kind in (row.writes, row.reads)),
        shown(row.p99_ms, wording.duration),
        shown(row.rate_per_s, wording.number),
        "never" if row.recovery_ms == math.inf else recovery,
        ", ".join(f"{count:,} {code}" for code, count in row.failures.most_common()),
    )


def kept_rows(listed: EventList, system: str, round_: int, rows: Sequence[Cost], zero_s: float) -> list[EventRow]:
    """Convert the table of a load test, or of one round of ``bench``, to the records that a run's directory stores."""
    return [EventRow(listed, system, round_, _document(number, row, zero_s)) for number, row in enumerate(rows)]


def _document(number: int, row: Cost, zero_s: float) -> dict[str, Any]:
    """Convert a row to a dict for JSON, with times in seconds since ``zero_s``. Infinity is written as "never"."""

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
        "delayed_by_generator": row.held,
        "failures": dict(row.failures),
        "writes": row.writes and plain(asdict(row.writes)),
        "reads": row.reads and plain(asdict(row.reads)),
        "floods": [*map(asdict, window.floods)],
        "outside": {name: _document(0, each, zero_s) for name, each in row.outside.items()},
        "error": row.error,
        "left_out": window.left_out,
    }
