"""Measures how each event of a test affected the requests, and formats the results as a table. Pure.

An event is a command given to a cluster under load, such as ``kill leader``. Each event has a window, the period in
which its effect is measured. The first window of a test has no event: this quiet window is the baseline.

A request belongs to the window in which it was scheduled to start. Times are those of ``shared_clock``.
"""

from __future__ import annotations

import math
import textwrap
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from operator import attrgetter
from typing import Any

from dkv.notation import counted
from dkv_harness.cluster.floods.flood import Tally
from dkv_harness.results import recovery, stalls, wording
from dkv_harness.results.measurements import DEFINITIONS, EventList, EventRow
from dkv_harness.results.request_log import UNNAMED, Request, Route, title_of
from dkv_harness.results.window_counts import HELD_SHARE_MAX, Kind, LongestStalls, Times, WindowCounts
from dkv_harness.results.window_counts import SLOW_S as SLOW_S
from dkv_harness.runtime import node_names
from dkv_harness.runtime.terminal import clean, table

DISTURBED_SHARE = 0.1
"""Latency is normal while at most this share of the requests fail or are late."""
LATE_S = 0.05
"""If an event with a fixed time starts more than this late, a note below the table of events says so."""
COLUMNS_MAX = 120
"""The width of a row in a terminal."""
TITLE_MAX = 32
"""The maximum length of a row's title. A longer title is truncated, and given in full in a note below the table."""
WARM_UP = "warm-up"
"""The name of the table row for the requests before the quiet (baseline) window."""
REST = "rest"
"""The name of the table row for all other requests that lie in no window, such as those after the last window."""


@dataclass(slots=True)
class EventWindow:
    """One event and the period in which its effect is measured: from shortly before its command to the next window."""

    command: str
    from_s: float = 0
    at_s: float = 0
    """When the event began, or 0 if it has not occurred yet.

    That is normally when its command started its first action. For a command that removes a fault, it is when the
    command finished (``done_s``).
    """
    to_s: float | None = None
    """When the window ended, or None while it is still open."""
    error: str = ""
    """Why the command was not carried out; "" if it was."""
    left_out: str = ""
    """Why the system under test does not support this event, if so. Unlike ``error``, this does not fail a test."""
    nodes: tuple[str, ...] = ()
    """The nodes that the command acted upon."""
    due_s: float = 0
    done_s: float = 0
    """``due_s`` is the start time that the list of events prescribes for the command, if any. ``done_s`` is when it
    finished.
    """
    warnings: tuple[str, ...] = ()
    """Warnings on the parts of the command that could not be carried out in full."""
    floods: tuple[Tally, ...] = ()
    """For each flood (a source of extra load) that ran in this window, the counts of what it sent and achieved."""
    flood_trouble: str = ""
    """Why the extra load ("flood") that this event started had no real effect, or "".

    Like ``error``, it fails the test. Unlike with ``error``, the event still has results in the table.
    """
    lengthened_s: float = 0
    """By how much the window has grown because its disturbance went on. ``to_s`` includes this time."""

    @property
    def title(self) -> str:
        """The event's title: its command, followed by the nodes that it affected, as in ``kill leader (n2)``.

        The nodes are omitted if the command already names them all.
        """
        is_named = set(self.nodes) <= set(self.command.replace(",", " ").replace("/", " ").split())
        return self.command if is_named else f"{self.command} ({node_names.listed(self.nodes, ', ')})"


@dataclass(frozen=True, slots=True)
class KindCost:
    """The results for one kind of request (writes or reads) in one window."""

    requests: int
    failed: int
    stall_ms: float
    """The longest time that a user went without a successful result; see ``stalls``."""
    slow_per_cent: float
    p50_ms: float | None
    p99_ms: float | None
    end_p50_ms: float | None
    """The median latency of the last third of the requests. It shows whether the cluster adapted to a lasting fault."""
    median_recovery_ms: float | None
    """The time from the event until the median latency stays within twice that of the quiet window."""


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
    """The scheduled start of the first request that the event delayed, or None if latency stayed normal."""
    failures: Counter[str] = field(default_factory=Counter)
    error: str = ""
    held: int = 0
    """The number of requests that the load generator delayed."""
    outside: Mapping[str, Cost] = field(default_factory=dict)
    """The extra table rows WARM_UP and REST, which count the requests outside all event windows, if there are any.

    These rows have no event number. So they are stored here, in the row of the quiet (baseline) window.
    """
    waiting_ms: Mapping[bool, float] = field(default_factory=dict)
    """The longest wait in this window that is not part of any request's latency. The key is True for writes, False for
    reads.

    Such a wait is either a request that was never answered, or a pause in a streamed response.
    """
    stalls_ms: Mapping[Route, float] = field(default_factory=dict)
    """The longest stall of each route."""
    normal: recovery.Normal | None = None
    """The normal latency, if this is the quiet window and has successes."""
    is_incomplete: bool = False
    """Whether some of the window's requests are missing from this row. A requirement on such a row counts as missed."""
    p50_ms: float | None = None
    is_unfinished: bool = False
    """Whether the window or one of its stalls still lasts. The row then has only the stalls and failures so far."""

    @property
    def stalled(self) -> str:
        """The name of the request that had the longest stall, or "" if the requests have no names."""
        return title_of(max(self.stalls_ms, key=self.stalls_ms.__getitem__, default=UNNAMED), self.stalls_ms)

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
    stalls_s = stalls.stalls_s(ordered)
    rows: list[Cost] = []
    ended_s = sorted(each.ended_s for each in ordered if each.has_succeeded)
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
    """Return the table of events with the extra rows WARM_UP and REST, for the requests outside all windows.

    A stall normally lasts until the next success. In these rows it ends with the test at the latest. Otherwise a
    failure just before the test's end would count as an endless stall.
    """
    if not rows or not (ordered := sorted(requests)):
        return [*rows]
    begins_s = [each.began_s for each in ordered]
    names = [REST] * len(ordered)
    spans = [("", row.window.from_s, row.window.to_s or 0) for row in rows if row.requests]
    for name, from_s, to_s in ((WARM_UP, -math.inf, rows[0].window.from_s), *spans):
        first = bisect_left(begins_s, from_s)
        end = bisect_left(begins_s, to_s)
        names[first:end] = [name] * (end - first)
    stalls_s = stalls.stalls_s(ordered)
    ended_s = max(each.ended_s for each in ordered)
    outside = {}
    for name in (WARM_UP, REST):
        if own := [index for index, each in enumerate(names) if each == name]:
            own_s = [min(stalls_s[index], ended_s - begins_s[index]) for index in own]
            outside[name] = _cost(EventWindow(name), [ordered[index] for index in own], own_s, None, None)
    return [replace(rows[0], outside=outside), *rows[1:]]


def numbered(rows: Sequence[Cost]) -> list[tuple[int, Cost]]:
    """Return (event number, row) for all rows, in display order. Rows that belong to no event have the number 0."""
    first, last = ([(0, row.outside[name]) for row in rows if name in row.outside] for name in (WARM_UP, REST))
    return [*first, *enumerate(rows), *last]


def _cost(
    window: EventWindow, own: Sequence[Request], stalls_s: Sequence[float], rate_per_s: float | None, quiet: Cost | None
) -> Cost:
    counts = WindowCounts(recoveries(quiet))
    counts.add(own)
    longest = LongestStalls()
    for request, stall_s in zip(own, stalls_s, strict=True):
        longest.note(request, stall_s)
    return with_stalls(row_of(window, counts, rate_per_s, is_quiet=quiet is None), longest)


def recoveries(quiet: Cost | None) -> dict[Kind, recovery.Recovery]:
    """Create the ``Recovery`` objects that detect when latency is normal again after one event.

    ``quiet`` is the baseline row that defines normal. The result's key None is for all requests, True for the median
    latency of writes, and False for that of reads. A key is omitted if the baseline has no values for it.
    """
    found: dict[Kind, recovery.Recovery] = {}
    if quiet is None:
        return found
    if quiet.normal:
        found[None] = recovery.Recovery(quiet.normal, DISTURBED_SHARE)
    for is_write, usual in ((True, quiet.writes), (False, quiet.reads)):
        if usual and usual.p50_ms:
            found[is_write] = recovery.Recovery(recovery.Normal(usual.p50_ms / 1e3, {}), 0.5)
    return found


def row_of(window: EventWindow, counts: WindowCounts, rate_per_s: float | None, *, is_quiet: bool) -> Cost:
    """Return the table row for a window that has ended, without its stalls.

    ``with_stalls`` adds those later, because a stall can last beyond the end of its window.
    """
    command_end_s = max(window.at_s, window.done_s)
    disturbances = counts.finish(command_end_s, window.to_s or math.inf) if counts.requests else {}
    recoveries_ms = {
        kind: max(0.0, found.to_s - window.at_s) * 1e3 if found else 0.0 for kind, found in disturbances.items()
    }
    disturbance = disturbances.get(None)
    times = counts.times(None)
    return Cost(
        window,
        writes=_kind_cost(counts, True, recoveries_ms.get(True)),
        reads=_kind_cost(counts, False, recoveries_ms.get(False)),
        slow_per_cent=100 * times.slow / times.requests if times.requests else None,
        p99_ms=times.percentile_ms(99),
        rate_per_s=rate_per_s,
        recovery_ms=recoveries_ms.get(None),
        disturbed_from_s=disturbance.from_s if disturbance else None,
        failures=times.failures,
        error=window.flood_trouble,
        held=counts.held,
        p50_ms=times.percentile_ms(50),
        normal=recovery.normal_of(counts.latest(None), had_failures=bool(times.failures)) if is_quiet else None,
    )


def _kind_cost(counts: WindowCounts, is_write: bool, median_recovery_ms: float | None) -> KindCost | None:
    times = counts.times(is_write)
    if not times.requests:
        return None
    last_third = counts.latest(is_write)[-math.ceil(times.requests / 3) :]
    return KindCost(
        requests=times.requests,
        failed=times.failures.total(),
        stall_ms=0.0,
        slow_per_cent=100 * times.slow / times.requests,
        p50_ms=times.percentile_ms(50),
        p99_ms=times.percentile_ms(99),
        end_p50_ms=Times.of(last_third).percentile_ms(50),
        median_recovery_ms=median_recovery_ms,
    )


def with_stalls(row: Cost, longest: LongestStalls) -> Cost:
    """Return a row with the stalls of its routes, its writes and its reads."""
    stalls_s = longest.gross_s if row.held > HELD_SHARE_MAX * row.requests else longest.net_s
    by_route_ms: dict[Route, float] = {}
    by_kind_ms: dict[bool, float] = {}
    for (route, is_write), stall_s in stalls_s.items():
        by_route_ms[route] = max(stall_s * 1e3, by_route_ms.get(route, 0))
        by_kind_ms[is_write] = max(stall_s * 1e3, by_kind_ms.get(is_write, 0))
    writes = replace(row.writes, stall_ms=by_kind_ms[True]) if row.writes else None
    reads = replace(row.reads, stall_ms=by_kind_ms[False]) if row.reads else None
    return replace(row, writes=writes, reads=reads, stalls_ms=by_route_ms)


HEAD = (
    ("", "", "", "stall", "", "slow %", "", "", "", "", "", "longest"),
    ("", "event", "at", "writes", "reads", "writes", "reads", "p99", "per s", "recovery", "failures", "stall"),
)
TITLES = (
    "",
    "event",
    "at",
    "write stall",
    "read stall",
    "slow writes %",
    "slow reads %",
    *HEAD[1][-5:-1],
    "longest stall",
)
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
    yield from grid(rows, zero_s)
    yield LEGEND
    yield from wrapped([*cut_off(rows), *remarks(rows)])


def grid(rows: Sequence[Cost], zero_s: float) -> list[str]:
    """Return the table's text lines: the headings, and one line for each row.

    The last column, which names the request with the longest stall, is omitted if the requests have no names.
    """
    shown = list[Sequence[str]](HEAD)
    for number, row in numbered(rows):
        label, title, *figures, _, stalled = cells(number, row, zero_s)
        failed = f"{row.failures.total():,}" if row.requests else ""
        shown.append((label, wording.truncated(title, TITLE_MAX), *figures, failed, clean(stalled)))
    if not any(row.stalled for row in rows):
        shown = [each[:-1] for each in shown]
    return [wording.truncated(line, COLUMNS_MAX) for line in table(shown)]


def cut_off(rows: Sequence[Cost]) -> Iterator[str]:
    """Yield a note for each detail that does not fit in the table: a long title, or the error codes of failures."""
    for number, row in numbered(rows):
        if len(row.window.title) > TITLE_MAX:
            yield f"event {number} is {row.window.title}"
        if row.failures:
            yield f"failures in {_called(number, row)}: {_codes(row)}"


def wrapped(sentences: Iterable[str]) -> Iterator[str]:
    """Wrap the sentences to the width of a terminal, and yield the resulting lines."""
    for sentence in sentences:
        yield from textwrap.wrap(clean(sentence), COLUMNS_MAX, subsequent_indent="  ")


def _codes(row: Cost) -> str:
    return ", ".join(f"{count:,} {code}" for code, count in row.failures.most_common())


def remarks(rows: Sequence[Cost]) -> Iterator[str]:
    """Yield the notes and warnings that are printed below the table of events."""
    yield from event_remarks(rows)
    yield from generator_remarks(rows)
    yield from (f"WARNING: {warning}" for warning in generator_warnings(rows))


def event_remarks(rows: Sequence[Cost]) -> Iterator[str]:
    """Yield a note for each event that was skipped, came late, had warnings or a flood, or whose row is incomplete."""
    for number, row in numbered(rows):
        window = row.window
        if window.left_out:
            yield f"event {number}, {row.command}, is left out: {window.left_out}"
        elif window.due_s and window.at_s - window.due_s > LATE_S:
            yield f"event {number} started {wording.duration((window.at_s - window.due_s) * 1000.0)} late"
        if row.is_incomplete:
            yield f"the row of {_called(number, row)} lacks requests: they, or the event, were reported minutes late"
        yield from (f"event {number}: {remark}" for remark in (*window.warnings, *window.floods))


def event_warnings(rows: Sequence[Cost]) -> Iterator[str]:
    """Yield the warnings among the ``event_remarks``, such as on a fault that met no traffic."""
    for number, row in enumerate(rows):
        yield from (f"event {number}: {warning.removeprefix('WARNING: ')}" for warning in row.window.warnings)


def generator_remarks(rows: Sequence[Cost]) -> Iterator[str]:
    """Yield a note if the load generator itself delayed some requests, and those delays could be excluded from every
    row.
    """
    excused, overloaded = _generator_delays(rows)
    if excused and not overloaded:
        requests = counted(excused, "request")
        yield f"the load generator itself delayed {requests}; that delay is excluded from the table of events only"


def generator_warnings(rows: Sequence[Cost]) -> Iterator[str]:
    """Yield a sentence if some rows contain the load generator's delays."""
    excused, overloaded = _generator_delays(rows)
    if overloaded:
        others = "; the other rows exclude it" if excused else ""
        where = ", ".join(overloaded)
        yield f"the load generator delayed most requests in {where}, whose results include that delay{others}"


def _generator_delays(rows: Sequence[Cost]) -> tuple[int, list[str]]:
    """Summarise the delays that the load generator itself caused, as (number of requests, names of rows).

    The number counts the requests whose delay was excluded from the table of events. The names are those of the rows in
    which so many requests were delayed that their delays could not be excluded.
    """
    excused = 0
    overloaded = []
    for number, row in numbered(rows):
        if row.held > HELD_SHARE_MAX * row.requests:
            overloaded.append(_called(number, row))
        else:
            excused += row.held
    return excused, overloaded


def _called(number: int, row: Cost) -> str:
    if row.command in (WARM_UP, REST):
        return f"the {row.command}"
    return f"event {number}" if number else "the quiet window"


def cells(number: int, row: Cost, zero_s: float) -> tuple[str, ...]:
    """Format a row as one string per column of HEAD."""

    def shown(figure: float | None, as_text: Callable[[float], str]) -> str:
        return wording.NOTHING if figure is None else as_text(figure)

    recovery = "" if row.recovery_ms is None else wording.duration(row.recovery_ms)
    failures = _codes(row)
    if (row.requests or row.is_unfinished) and not failures:
        failures = "0"
    return (
        str(number or ""),
        row.window.title,
        f"{row.window.at_s - zero_s:.1f} s" if row.window.at_s else "",
        *(shown(ms, wording.duration) for ms in (row.write_stall_ms, row.read_stall_ms)),
        *(shown(kind.slow_per_cent if kind else None, "{:.1f}".format) for kind in (row.writes, row.reads)),
        shown(row.p99_ms, wording.duration),
        shown(row.rate_per_s, wording.number),
        "never" if row.recovery_ms == math.inf else recovery,
        failures,
        row.stalled,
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
        "lengthened_s": round(window.lengthened_s, 3),
        **plain({name: getattr(row, name) for name in names}),
        "stalled": row.stalled,
        "stalls_ms": plain({f"{method} {name}": ms for (name, method), ms in row.stalls_ms.items() if name}),
        DEFINITIONS: {"recovery_ms": 4, "p99_ms": 2, "stall_ms": 2 if row.stalled else 1, "to_s": 2},
        "delayed_by_generator": row.held,
        "failures": dict(row.failures),
        "writes": row.writes and plain(asdict(row.writes)),
        "reads": row.reads and plain(asdict(row.reads)),
        "floods": [*map(asdict, window.floods)],
        "outside": {name: _document(0, each, zero_s) for name, each in row.outside.items()},
        "error": row.error,
        "left_out": window.left_out,
        "incomplete": row.is_incomplete,
    }
