"""Sums up the repetitions of each event, for ``--dkv-repeat``. Pure.

Requirements are judged on each repetition. Tables, kept runs and comparisons have one row for each event of the list,
with the medians of its columns and the sum of its failures.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict, replace
from statistics import median
from typing import Any

from dkv.notation import counted
from dkv_harness.results import fleet_rows, wording
from dkv_harness.results.event_result import STORED_COLUMNS, EventResult, KindCost
from dkv_harness.results.plots import Strip
from dkv_harness.results.request_log import Route
from dkv_harness.results.statistics import Spread

STALLS: dict[str, Callable[[Spread], float]] = {
    "median": lambda stalls_ms: stalls_ms.median,
    "p90": lambda stalls_ms: stalls_ms.percentile(0.9),
    "max": lambda stalls_ms: stalls_ms.high,
}
"""What is shown of the distribution of an event's stall."""
PLOT_ROWS_MAX = 12
"""The most events in one plot, which then still fits on a screen."""
LABEL_MAX = 22


def summarised(rows: Sequence[EventResult]) -> list[EventResult]:
    """Return the table with one row in place of all repetitions of each event. Other rows stay as they are."""
    by_number = defaultdict[int, list[EventResult]](list)
    for place, row in enumerate(rows):
        by_number[row.window.number_at(place)].append(row)
    return [_summary(own) if own[0].window.repetition else own[0] for own in by_number.values()]


def _summary(rows: Sequence[EventResult]) -> EventResult:
    medians: dict[str, Any] = {column.key: _median(map(column.of, rows)) for column in STORED_COLUMNS}
    routes = dict.fromkeys(route for row in rows for route in row.stalls_ms)
    return EventResult(
        replace(rows[0].window, nodes=(), floods=(), repetition=0),
        **medians,
        unrecovered_ms=_unrecovered_ms(rows) if medians["recovery_ms"] == math.inf else None,
        requests=sum(row.requests for row in rows),
        failures=sum((row.failures for row in rows), Counter[str]()),
        failed_later=sum(row.failed_later for row in rows),
        writes=_kind_summary([row.writes for row in rows if row.writes]),
        reads=_kind_summary([row.reads for row in rows if row.reads]),
        stalls_ms={route: _median_stall_ms(route, rows) for route in routes},
        error=next((row.error for row in rows if row.error), ""),
        held=sum(row.held for row in rows),
        is_incomplete=any(row.is_incomplete for row in rows),
        is_unfinished=any(row.is_unfinished for row in rows),
        repetitions=tuple(rows),
    )


def _unrecovered_ms(rows: Sequence[EventResult]) -> float | None:
    """Return the least that the median recovery can be, or None if no repetition's recovery was interrupted."""
    if all(row.unrecovered_ms is None for row in rows):
        return None
    return _median(row.lasted_ms if row.recovery_ms == math.inf else row.recovery_ms for row in rows)


def _median_stall_ms(route: Route, rows: Sequence[EventResult]) -> float:
    name, method = route
    name_in_fleet = name if method == fleet_rows.METHOD else ""
    return _median(fleet_rows.stall_ms(row.stalls_ms, route, name_in_fleet) for row in rows) or 0


def _kind_summary(kinds: Sequence[KindCost]) -> KindCost | None:
    if not kinds:
        return None
    values: dict[str, Any] = {name: _median(getattr(kind, name) for kind in kinds) for name in asdict(kinds[0])}
    sums = {"requests": sum(kind.requests for kind in kinds), "failed": sum(kind.failed for kind in kinds)}
    return KindCost(**values | sums)


def _median(values: Iterable[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return median(known) if known else None


def charts(rows: Sequence[EventResult]) -> Iterator[Strip]:
    """Return plots of the distribution of each repeated event's stall. ``rows`` is a summarised table."""
    stalls_ms = [
        (f"{number} {row.command}", row.repeated_stalls_ms) for number, row in enumerate(rows) if row.repetitions
    ]
    return strips("stalls", "Stall of each event", stalls_ms)


def strips(stem: str, subject: str, labelled_ms: Iterable[tuple[str, Spread | None]]) -> Iterator[Strip]:
    """Yield plots that have these distributions of stalls side by side."""
    stalls_ms = [
        (wording.truncated(label, LABEL_MAX), values)
        for label, values in labelled_ms
        if values and 0 < values.low < math.inf
    ]
    for part, first in enumerate(range(0, len(stalls_ms), PLOT_ROWS_MAX), 1):
        own = tuple(stalls_ms[first : first + PLOT_ROWS_MAX])
        finding = "A dot is one repetition. A box spans the quartiles, and its bar is the median"
        if endless := sum(math.isinf(ms) for _, values in own for ms in values.values):
            finding += f". Not drawn: {counted(endless, 'endless stall')}"
        title = f"{subject}, over {counted(max(values.count for _, values in own), 'repetition')}"
        yield Strip(stem if part == 1 else f"{stem}-{part}", title, finding, "stall, ms", own, shows_values=True)
