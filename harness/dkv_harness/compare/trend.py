"""Shows a ``History``: as a table with a row for each test, as records for JSON, and as charts. Pure."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from dkv.errors import CompareExit
from dkv.notation import counted
from dkv_harness.bench.events.tables import tables_of
from dkv_harness.compare import formatting
from dkv_harness.compare.history import Entry, History, Status
from dkv_harness.results import record, whole_runs, wording
from dkv_harness.results.plots import Curves, Line, Point
from dkv_harness.results.record import Affects
from dkv_harness.results.statistics import spread
from dkv_harness.runtime.terminal import clean, table

ACCEPTED = "accepted"
"""The name of the file with which a user makes a test the new level."""
TICKS_MAX = 10
"""The most labels that fit below a chart."""
HOLLOW = "Tests with a hollow marker, and regressions, do not count for the later ones"
REGRESSION_STYLE = wording.Style("regression", wording.style(wording.OURS).light, wording.style(wording.OURS).dark, "X")
LINE_STYLES = tuple(style for style in wording.SERIES_STYLES if style.light != REGRESSION_STYLE.light)

Quantity = Callable[[Entry], float | None]


def _rate_per_s(entry: Entry) -> float | None:
    if entry.result is None:
        return None
    return entry.result.limit.rate_per_s if entry.result.limit else entry.result.all.rate_per_s


def _p50_ms(entry: Entry) -> float | None:
    return entry.result.all.percentile_ms(50) if entry.result else None


def _p99_ms(entry: Entry) -> float | None:
    return entry.result.all.percentile_ms(99) if entry.result else None


def _failed(entry: Entry) -> int | None:
    return entry.result.all.failed if entry.result else None


def _failed_per_cent(entry: Entry) -> float | None:
    return 100 * whole_runs.recorded_failures([entry.result.all]).share if entry.result else None


def _stalls_ms(entry: Entry) -> dict[str, float]:
    """Return the stall of each listed event by its number and command. An endless one is infinite."""
    stalls_ms = {}
    for events in tables_of(entry.run.events if entry.run else ()):
        for number, command in enumerate(events.listed.commands, 1):
            if (stall_ms := events.median(number, events.systems[0], "stall_ms")) is not None:
                stalls_ms[f"{number} {command}"] = stall_ms
    return stalls_ms


def _began(entry: Entry) -> str:
    """Return the UTC date and time of the test, to the minute."""
    began = str(entry.run.manifest.get("began", "")) if entry.run else ""
    return began[: len("2000-01-01T00:00")].replace("T", " ")


def _version(entry: Entry) -> str:
    """Return the version of the nodes, such as ``0.17.0 (compiled)``."""
    version = entry.run.manifest.get("versions", {}).get("dkv", "") if entry.run else ""
    return str(version).removeprefix("dkv ")


def cells(history: History) -> list[list[str]]:
    """Return the headings, and a row for each test. The stall is the longest of any event."""
    rows = [["run", "verdict", "began, UTC", "version", "per s", "p50 ms", "p99 ms", "failed", "stall ms"]]
    for number, entry in enumerate(history.entries, 1):
        failed = _failed(entry)
        rows.append(
            [
                f"{number} {entry.name}",
                entry.status,
                _began(entry) or wording.NOTHING,
                _version(entry) or wording.NOTHING,
                _cell(entry, _rate_per_s(entry), Affects.THROUGHPUT),
                _cell(entry, _p50_ms(entry), Affects.LATENCY),
                _cell(entry, _p99_ms(entry), Affects.LATENCY),
                wording.NOTHING if failed is None else f"{failed:,}",
                _cell(entry, max(_stalls_ms(entry).values(), default=None), Affects.EVENTS),
            ]
        )
    has_events = any(map(_stalls_ms, history.entries))
    return rows if has_events else [row[:-1] for row in rows]


def _cell(entry: Entry, value: float | None, kind: Affects) -> str:
    if value is None or entry.result is None:
        return wording.NOTHING
    return ("never" if math.isinf(value) else wording.number(value)) + record.mark(kind, [entry.result])


def reasons(history: History) -> Iterator[str]:
    """Yield the reason for each test's verdict, and the legend of the table."""
    for number, entry in enumerate(history.entries, 1):
        if entry.reason:
            yield f"run {number}, {entry.status}: {entry.reason}"
    dates = [date for date in map(_began, history.entries) if date]
    if dates != sorted(dates):
        yield "The runs were judged in the order given, which is not that of their dates."
    if any(cell.endswith(record.MARK) for row in cells(history) for cell in row):
        yield record.MARK_LEGEND


def conclusion(history: History) -> tuple[str, list[str]]:
    """Return the verdict on the last test in a word or two, and the sentences that explain it."""
    last = history.last
    numbers = ", ".join(str(place + 1) for place in history.baseline)
    baseline = [f"Its baseline has {counted(len(history.baseline), 'test')}: {numbers}."] if numbers else []
    if history.exit_code is CompareExit.UNDECIDED:
        return "CANNOT TELL", [f"{last.name}: {history.undecided.rstrip('.')}.", *baseline]
    if last.status is Status.ACCEPTED:
        return "ACCEPTED", [f"{last.name} is the new level for the tests that follow."]
    if history.exit_code is CompareExit.FINE:
        return "NO REGRESSION", [f"{last.name} has no result that regressed.", *baseline]
    lines = [f"{last.name}: {last.reason.rstrip('.')}.", *baseline]
    if last.result and last.result.held:
        lines.append(f"To accept this level, create an empty file named {ACCEPTED} in the directory of {last.name}.")
    return "REGRESSION", lines


def text(history: History) -> str:
    """Format the history for a terminal: the tests, the last one beside its baseline, and the verdict."""
    lines = [*table(cells(history), 2), *(clean(f"note: {reason}") for reason in reasons(history)), ""]
    if history.last.comparison:
        lines.append(formatting.text(history.last.comparison))
    verdict, sentences = conclusion(history)
    return "\n".join([*lines, clean(f"{verdict}: {' '.join(sentences)}")])


def records(history: History) -> Iterator[dict[str, Any]]:
    """Yield each test as ``-o json`` has it. What is unknown is None, and an endless stall is "never"."""
    for place, entry in enumerate(history.entries):
        yield {
            "name": entry.name,
            "began": entry.run.manifest.get("began") if entry.run else None,
            "version": _version(entry) or None,
            "verdict": entry.status.lower(),
            "reason": entry.reason,
            "is_baseline": place in history.baseline,
            "rate_per_s": _rate_per_s(entry),
            "p50_ms": _p50_ms(entry),
            "p99_ms": _p99_ms(entry),
            "failed": _failed(entry),
            "stalls_ms": {event: "never" if math.isinf(ms) else ms for event, ms in _stalls_ms(entry).items()},
        }


def charts(history: History) -> Iterator[Curves]:
    """Yield the charts over the tests that have the settings of the last one."""
    left_out = (Status.OTHER_SETTINGS, Status.NO_RESULT)
    tests = {number: entry for number, entry in enumerate(history.entries, 1) if entry.status not in left_out}
    yield _chart("throughput", "Throughput", "successes per second", tests, {"all requests": _rate_per_s})
    yield _chart("latency", "Latency", "ms", tests, {"p99": _p99_ms, "p50": _p50_ms})
    yield _chart("failures", "Failures", "% of the requests", tests, {"all requests": _failed_per_cent})
    events = [*dict.fromkeys(event for entry in tests.values() for event in _stalls_ms(entry))]
    for first in range(0, len(events), len(LINE_STYLES)):
        stalls = {event: _stall_of(event) for event in events[first : first + len(LINE_STYLES)]}
        yield _chart(f"stalls-{first + 1}", "Stall of each event", "ms", tests, stalls)


def _stall_of(event: str) -> Quantity:
    return lambda entry: _stalls_ms(entry).get(event)


def _chart(stem: str, title: str, unit: str, tests: dict[int, Entry], quantities: dict[str, Quantity]) -> Curves:
    lines = []
    regressed = []
    endless = set()
    for (label, quantity), style in zip(quantities.items(), LINE_STYLES, strict=False):
        values = {number: value for number, entry in tests.items() if (value := quantity(entry)) is not None}
        endless |= {number for number, value in values.items() if math.isinf(value)}
        points = [
            Point(number, spread([value]), is_doubtful=_is_hollow(tests[number].status))
            for number, value in values.items()
            if math.isfinite(value)
        ]
        lines.append(Line(label, tuple(points), style=wording.Style(label, style.light, style.dark, style.marker)))
        regressed += [Point(point.x, point.y) for point in points if tests[int(point.x)].status is Status.REGRESSION]
    if regressed:
        lines.append(Line("regression", tuple(regressed), style=REGRESSION_STYLE, is_joined=False))
    finding = f"An endless stall is not drawn: run {', '.join(map(str, sorted(endless)))}" if endless else HOLLOW
    ticks = tuple((number, _tick(number, tests[number])) for number in _labelled([*tests]))
    return Curves(stem, title, finding, "run, date and version", unit, ticks, tuple(lines), log_x=False)


def _is_hollow(status: Status) -> bool:
    """A regression does not count either, but it has a marker of its own."""
    return not status.counts and status is not Status.REGRESSION


def _labelled(numbers: Sequence[int]) -> Sequence[int]:
    """Return the tests that get a label: the last one, and as many before it as have room."""
    step = math.ceil((numbers[-1] - numbers[0] + 1) / TICKS_MAX)
    return [number for number in numbers if (numbers[-1] - number) % step == 0]


def _tick(number: int, entry: Entry) -> str:
    month_and_day = _began(entry).partition(" ")[0].partition("-")[2]
    version = _version(entry).partition(" (")[0]
    return f"{number}: {month_and_day}\n{version}"
