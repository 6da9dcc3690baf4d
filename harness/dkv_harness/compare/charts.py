"""The charts of a ``History``, each with some results over the tests that have the last one's settings. Pure."""

import math
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from dkv_harness.compare import formatting, quantities, titles, trend
from dkv_harness.compare.history import Entry, History, Status
from dkv_harness.compare.rows import ComparedRow
from dkv_harness.results import wording
from dkv_harness.results.changes import FAILED_UNIT, RATE_UNIT
from dkv_harness.results.plots import Curves, Line, Point
from dkv_harness.results.statistics import spread

TICKS_MAX = 10
"""The most labels that fit below a chart."""
TEXT_WIDTH_MAX = 70
"""The characters that fit a chart's title, or an entry of its legend."""
HEIGHT_IN = 1.6
"""With axes this low, the verdict, a chart and the latest runs fit a screen of 768 pixels."""
HOLLOW = "Tests with a hollow marker, and regressions, do not count for the later ones"
REGRESSION_STYLE = wording.Style("regression", wording.style(wording.OURS).light, wording.style(wording.OURS).dark, "X")
LINE_STYLES = tuple(style for style in wording.SERIES_STYLES if style.light != REGRESSION_STYLE.light)


class Series(NamedTuple):
    """One line of a chart: its value in a test, and which rows of a comparison judge it."""

    label: str
    value: Callable[[Entry], float | None]
    is_judged_by: trend.Selector


class Plan(NamedTuple):
    """What one chart shows."""

    title: str
    unit: str
    series: Sequence[Series]

    def shows(self, row: ComparedRow) -> bool:
        return any(series.is_judged_by(row) for series in self.series)


def of_history(history: History) -> list[Curves]:
    """Return the charts. The first shows the last test's worst regression, or a result that may be one."""
    left_out = (Status.OTHER_SETTINGS, Status.NO_RESULT)
    tests = {number: entry for number, entry in enumerate(history.entries, 1) if entry.status not in left_out}
    plans = [*_usual_plans(history)]
    if worst := next(iter(history.last.regressions + history.last.suspects), None):
        first = next((plan for plan in plans if plan.shows(worst)), None) or _plan_of(worst)
        plans = [first, *(plan for plan in plans if plan is not first)]
    return [_chart(plan, tests) for plan in plans]


def _usual_plans(history: History) -> Iterator[Plan]:
    """Yield the charts of every trend. Latency is first unless the tests are searches, since a fixed rate is flat."""
    p99 = Series("p99", quantities.p99_ms, trend.of_all_requests("ms p99"))
    p50 = Series("p50", quantities.p50_ms, trend.of_all_requests("ms p50"))
    rate = Series(wording.ALL, quantities.rate_per_s, trend.of_all_requests(RATE_UNIT))
    latency = Plan("Latency of all requests", "ms", [p99, p50])
    throughput = Plan("Throughput", "successes per second", [rate])
    is_search = history.last.result is not None and history.last.result.limit is not None
    yield from (throughput, latency) if is_search else (latency, throughput)
    failures = Series(wording.ALL, quantities.failed_per_cent, trend.of_all_requests(FAILED_UNIT))
    yield Plan("Failures", "% of the requests", [failures])
    stalls = {row.key: row for entry in history.entries for row in entry.own_rows if trend.is_stall(row)}
    series = [_series_of(row) for row in stalls.values()]
    for first in range(0, len(series), len(LINE_STYLES)):
        yield Plan("Stall of each event", "ms", series[first : first + len(LINE_STYLES)])


def _plan_of(row: ComparedRow) -> Plan:
    """Return a chart of a result that no usual chart shows."""
    title = formatting.cut(titles.title(row), TEXT_WIDTH_MAX)
    unit = "per second" if row.unit == RATE_UNIT else row.unit.partition(" ")[0]
    return Plan(title if title.startswith("p") else title[0].upper() + title[1:], unit, [_series_of(row)])


def _series_of(row: ComparedRow) -> Series:
    label = formatting.cut(row.label, TEXT_WIDTH_MAX)
    return Series(label, lambda entry: quantities.of_row(row, entry), lambda other: other.key == row.key)


def _chart(plan: Plan, tests: dict[int, Entry]) -> Curves:
    lines = []
    regressed = []
    endless = set()
    for series, style in zip(plan.series, LINE_STYLES, strict=False):
        values = {number: value for number, entry in tests.items() if (value := series.value(entry)) is not None}
        endless |= {number for number, value in values.items() if math.isinf(value)}
        points = []
        for number, value in values.items():
            if math.isinf(value):
                continue
            has_regressed = any(map(series.is_judged_by, tests[number].regressions))
            is_hollow = not (tests[number].status.counts or has_regressed)
            points.append(Point(number, spread([value]), is_doubtful=is_hollow))
            if has_regressed:
                regressed.append(points[-1])
        own_style = wording.Style(series.label, style.light, style.dark, style.marker)
        lines.append(Line(series.label, tuple(points), style=own_style))
    if regressed:
        lines.append(Line("regression", tuple(regressed), style=REGRESSION_STYLE, is_joined=False))
    finding = f"An endless time is not drawn: run {', '.join(map(str, sorted(endless)))}" if endless else HOLLOW
    ticks = tuple((number, _tick(number, tests[number])) for number in _labelled([*tests]))
    x_label = "run, date and version"
    return Curves("", plan.title, finding, x_label, plan.unit, ticks, tuple(lines), log_x=False, height_in=HEIGHT_IN)


def _labelled(numbers: Sequence[int]) -> Sequence[int]:
    """Return the tests that get a label: the last one, and as many before it as have room."""
    step = math.ceil((numbers[-1] - numbers[0] + 1) / TICKS_MAX)
    return [number for number in numbers if (numbers[-1] - number) % step == 0]


def _tick(number: int, entry: Entry) -> str:
    month_and_day = quantities.began(entry).partition(" ")[0].partition("-")[2]
    version = quantities.version(entry).partition(" (")[0]
    return f"{number}: {month_and_day}\n{version}"
