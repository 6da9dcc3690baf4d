"""``EventResult`` is the one record of what an event cost the requests, and its fields are the table of columns. Pure.

An event is a command given to a cluster under load, such as ``kill leader``. Each event has a window, the period in
which its effect is measured. The first window of a test has no event: this quiet window is the baseline.

To add a column, add one ``_column`` field to ``EventResult``. The terminal, the page, the JSON files, requirements,
``measure`` and ``compare`` all go through COLUMNS. Times are those of ``shared_clock``.
"""

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from enum import StrEnum
from typing import Any, NamedTuple

from dkv_harness.cluster.floods.flood import Tally
from dkv_harness.results import wording
from dkv_harness.results.recovery import Normal
from dkv_harness.results.request_log import UNNAMED, Route, title_of
from dkv_harness.results.statistics import Spread, spread
from dkv_harness.results.window_counts import Times
from dkv_harness.runtime import node_names

WARM_UP = "warm-up"
"""The name of the table row for the requests before the quiet (baseline) window."""
REST = "rest"
"""The name of the table row for all other requests that lie in no window, such as those after the last window."""
STALL_MARGIN_MS = 250.0
"""The least difference between two stalls that counts. A busy machine adds 0.1 s to a stall."""
WINDOW_END = "to_s"
"""The key of a window's end among a row's ``definitions``. Since 0.17, a row lasts while its disturbance does."""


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
    number: int = 0
    """The event's number in a test that repeats its list. In other tests it is 0, and the window's place counts."""
    repetition: int = 0
    """Which repetition of the list this event belongs to, from 1, or 0 if it is not repeated."""

    def number_at(self, place: int) -> int:
        """Return the event's number, if this window has the index ``place`` among the test's windows."""
        return self.number or place

    def name_at(self, place: int) -> str:
        """Return how messages name the event, such as ``event 2`` or ``event 2 of repetition 7``."""
        return f"event {self.number_at(place)}" + (f" of repetition {self.repetition}" if self.repetition else "")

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
class TermResult:
    """Whether a term of the requirement held, and the measured value in the term's unit."""

    held: bool
    value: float


class Counted(NamedTuple):
    """What is known of a window when it ends. The columns are calculated from it."""

    window: EventWindow
    all: Times
    writes: Times
    reads: Times
    rate_per_s: float | None
    recovery_ms: float | None


class Unit(StrEnum):
    MS = "ms"
    PER_CENT = "%"
    PER_S = "/s"
    COUNT = ""


_TEXTS: dict[Unit, Callable[[float], str]] = {
    Unit.MS: wording.duration,
    Unit.PER_CENT: "{:.1f}".format,
    Unit.PER_S: wording.number,
    Unit.COUNT: "{:,.0f}".format,
}


class Compared(NamedTuple):
    """How ``compare`` judges a column, of which less is better.

    An event happens once per round, so there is no confidence interval. Two values differ if one is more than
    EVENT_FACTOR times the other and also exceeds it by ``margin``. The margins allow for a busy machine, whose pauses
    make a few per cent of the requests slow, and postpone a recovery by up to two seconds.
    """

    unit: str
    margin: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Column:
    """One result of an event: how it is calculated, and where it appears. Every column is in the JSON files."""

    key: str = ""
    """The name of its field in ``EventResult``, in the JSON files and in the CSV file of ``measure``."""
    title: str
    unit: Unit = Unit.MS
    calculate: Callable[[Counted], float | None] | None = None
    """It is None for the stalls and failures, which can still grow after their window has ended."""
    head: tuple[str, str] | None = None
    """Its two lines of heading in the terminal. Only a column that has them is in the table of events."""
    term: str = ""
    """Its name in ``--dkv-require``, if it can be limited."""
    measure_place: int = 0
    """Its place in the table of events of ``measure``, from 1, or 0 if it is not there."""
    compared: Compared | None = None
    definition: int = 1
    """Increase it when the column's meaning changes. ``compare`` judges only values with the same definition."""
    missing: str = wording.NOTHING
    endless: str = wording.number(math.inf)
    """``missing`` is the text if nothing was measured, and ``endless`` is that of an infinite value."""

    def of(self, row: EventResult) -> float | None:
        value: float | None = getattr(row, self.key)
        return value

    def text(self, value: float | None) -> str:
        if value is None:
            return self.missing
        return self.endless if math.isinf(value) else _TEXTS[self.unit](value)


def _column(title: str, **how: Any) -> Any:
    return field(default=None, metadata={Column: Column(title=title, **how)})


def _command_ms(counted: Counted) -> float | None:
    window = counted.window
    return 1e3 * (window.done_s - window.at_s) if window.done_s > window.at_s else None


def _current_definitions() -> dict[str, int]:
    return {column.key: column.definition for column in COLUMNS if column.definition > 1} | {WINDOW_END: 2}


@dataclass(frozen=True, slots=True)
class EventResult:
    """One row of the table of events: the results of one window.

    A column is None if there was nothing to measure, or if the version that kept the run did not have it. An infinite
    time means "never".
    """

    window: EventWindow

    stall_ms: float | None = _column(
        "stall", term="stall", measure_place=1, compared=Compared("ms stall", STALL_MARGIN_MS), definition=2
    )
    write_stall_ms: float | None = _column("write stall", head=("stall", "writes"), term="write-stall")
    read_stall_ms: float | None = _column("read stall", head=("stall", "reads"), term="read-stall")
    slow_per_cent: float | None = _column(
        "slow %",
        unit=Unit.PER_CENT,
        calculate=lambda counted: counted.all.slow_per_cent,
        term="slow",
        compared=Compared("% slow", 10.0),
    )
    slow_writes_per_cent: float | None = _column(
        "slow writes %",
        unit=Unit.PER_CENT,
        calculate=lambda counted: counted.writes.slow_per_cent,
        head=("slow %", "writes"),
    )
    slow_reads_per_cent: float | None = _column(
        "slow reads %",
        unit=Unit.PER_CENT,
        calculate=lambda counted: counted.reads.slow_per_cent,
        head=("slow %", "reads"),
    )
    p50_ms: float | None = _column("p50", calculate=lambda counted: counted.all.percentile_ms(50))
    p99_ms: float | None = _column(
        "p99",
        calculate=lambda counted: counted.all.percentile_ms(99),
        head=("", "p99"),
        term="p99",
        measure_place=4,
        definition=2,
    )
    rate_per_s: float | None = _column(
        "per s", unit=Unit.PER_S, calculate=lambda counted: counted.rate_per_s, head=("", "per s"), term="rate"
    )
    recovery_ms: float | None = _column(
        "recovery",
        calculate=lambda counted: counted.recovery_ms,
        head=("", "recovery"),
        term="recovery",
        measure_place=2,
        compared=Compared("ms to recover", 2_000.0),
        definition=4,
        missing="",
        endless="never",
    )
    command_ms: float | None = _column("command", calculate=_command_ms, measure_place=3)
    """How long the command took. For ``add``, that is the time until the new node had caught up."""

    unrecovered_ms: float | None = None
    """How long the disturbance had lasted at the window's end, if the recovery is infinite but the test went on."""
    requests: int = 0
    failures: Counter[str] = field(default_factory=Counter)
    """The failed requests that belong to this event; see ``late_failures``."""
    has_answers_at_end: bool = False
    """Whether the window's last requests were answered, however slowly. Otherwise it may end in an outage."""
    failed_later: int = 0
    """How many requests were due in this window, but failed during a later event, whose ``failures`` have them."""
    writes: KindCost | None = None
    reads: KindCost | None = None
    stalls_ms: Mapping[Route, float] = field(default_factory=dict)
    """The longest stall of each route."""
    disturbed_from_s: float | None = None
    """The scheduled start of the first request that the event delayed, or None if latency stayed normal."""
    error: str = ""
    held: int = 0
    """The number of requests that the load generator delayed."""
    outside: Mapping[str, EventResult] = field(default_factory=dict)
    """The extra table rows WARM_UP and REST, which count the requests outside all event windows, if there are any.

    These rows have no event number. So they are stored here, in the row of the quiet (baseline) window.
    """
    normal: Normal | None = None
    """The normal latency, if this is the quiet window and has successes."""
    is_incomplete: bool = False
    """Whether some of the window's requests are missing from this row. A requirement on such a row counts as missed."""
    is_unfinished: bool = False
    """Whether the window, a stall or the disturbance still lasts. The row may then have only stalls and failures."""
    terms: Mapping[str, TermResult] = field(default_factory=dict)
    """The result of each requirement term that could be measured within this window. They do not affect the verdict."""
    definitions: Mapping[str, int] = field(default_factory=_current_definitions)
    """The version of each result's definition, where that is not 1. It is 0 if the run's version lacked the result."""
    repetitions: tuple[EventResult, ...] = ()
    """The rows that this one sums up, if its event was repeated. Its columns are then their medians."""

    @property
    def command(self) -> str:
        return self.window.command

    @property
    def failed(self) -> int:
        return self.failures.total()

    def definition_of(self, column: Column) -> tuple[int, int]:
        """Return what a column means in this row. Only the stall is the same wherever a window ends."""
        return self.definitions.get(column.key, 1), 0 if column is STALL else self.definitions.get(WINDOW_END, 1)

    @property
    def is_interrupted(self) -> bool:
        """Whether the next event came before the recovery."""
        return self.unrecovered_ms is not None and not self.is_unfinished

    @property
    def lasted_ms(self) -> float:
        """The time from the event to the end of its window."""
        return 1e3 * max(0.0, (self.window.to_s or 0) - self.window.at_s)

    @property
    def stalled(self) -> str:
        """The name of the request that had the longest stall, or "" if the requests have no names."""
        return title_of(max(self.stalls_ms, key=self.stalls_ms.__getitem__, default=UNNAMED), self.stalls_ms)

    @property
    def stalls_by_name_ms(self) -> dict[str, float]:
        return {title_of(route, self.stalls_ms): ms for route, ms in self.stalls_ms.items() if route != UNNAMED}

    @property
    def repeated_stalls_ms(self) -> Spread | None:
        """The stall of each repetition that was measured, or of this row if it is not repeated."""
        stalls_ms = [each.stall_ms for each in self.repetitions or [self] if each.stall_ms is not None]
        return spread(stalls_ms) if stalls_ms else None

    def with_stalls(self, stalls_s: Mapping[tuple[Route, bool], float]) -> EventResult:
        """Return this row with these stalls too. A key is a route, and whether its requests are writes."""
        by_route_ms = {**self.stalls_ms}
        by_kind_ms = {True: self.write_stall_ms, False: self.read_stall_ms}
        for (route, is_write), stall_s in stalls_s.items():
            by_route_ms[route] = max(stall_s * 1e3, by_route_ms.get(route, 0))
            by_kind_ms[is_write] = max(stall_s * 1e3, by_kind_ms[is_write] or 0)
        return replace(
            self,
            stalls_ms=by_route_ms,
            stall_ms=max((ms for ms in by_kind_ms.values() if ms is not None), default=None),
            write_stall_ms=by_kind_ms[True],
            read_stall_ms=by_kind_ms[False],
        )


STORED_COLUMNS = tuple(replace(each.metadata[Column], key=each.name) for each in fields(EventResult) if each.metadata)
FAILED = Column(key="failed", title="failures", unit=Unit.COUNT, head=("", "failures"), term="failures", definition=3)
"""The one column that is no field. It is the sum of a row's ``failures``."""
COLUMNS = (*STORED_COLUMNS, FAILED)
BY_KEY = {column.key: column for column in COLUMNS}
STALL = BY_KEY["stall_ms"]
RECOVERY = BY_KEY["recovery_ms"]


def numbered(rows: Sequence[EventResult]) -> list[tuple[int, EventResult]]:
    """Return (event number, row) for all rows, in display order. Rows that belong to no event have the number 0."""
    first, last = ([(0, row.outside[name]) for row in rows if name in row.outside] for name in (WARM_UP, REST))
    return [*first, *enumerate(rows), *last]
