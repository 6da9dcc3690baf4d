"""Shows a curve: as a table for the terminal, as a CSV file, and as a page with plots."""

from __future__ import annotations

import csv
import io
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from html import escape
from pathlib import Path
from typing import Any

from dkv_harness.curve.figures import TITLES, Curve, Row
from dkv_harness.load.pages import page as pages
from dkv_harness.load.pages.results import PAGE, PLOTS
from dkv_harness.measures import plots, statistics, wording
from dkv_harness.measures.plots import Curves, Line, Panels, Point
from dkv_harness.measures.recording import write_atomically
from dkv_harness.measures.statistics import Spread

CSV = "curve.csv"
CLUSTER = "the cluster"
OVERVIEW = {"rate": "requests a second", "limit": "limit, requests a second", "p50": "p50, ms", "p99": "p99, ms"}
"""The plots that the overview joins, with their headings there."""


def table(curve: Curve) -> list[list[str]]:
    """Return the headings, and the cells of each row. A column without any figure is left out."""
    rows = [_cells(curve, row) for row in curve.rows]
    headings = [heading for heading in rows[0] if any(row[heading] for row in rows)]
    lines = [headings]
    for row in rows:
        cells = [row[heading] or wording.NOTHING for heading in headings]
        lines.append(cells)
    return lines


def _cells(curve: Curve, row: Row) -> dict[str, str]:
    cells = {curve.factor: row.variant.label, "limit per s": "", "limited by": row.bottleneck}
    if row.limit_per_s is not None:
        cells["limit per s"] = f"{row.limit_per_s:,.0f}"
    for figure, heading in TITLES.items():
        values = row.spread(figure)
        if values is None:
            cells[heading] = ""
        elif figure == "failed":
            cells[heading] = f"{sum(values.values):,.0f}"
        elif values.count == 1 or (figure == "rate_per_s" and curve.rate_per_s):
            cells[heading] = wording.number(values.median)
        else:
            cells[heading] = wording.spread(values)
    if any(each.failures for each in curve.rows):
        cells["verdict"] = "FAILED" if row.failures else "passed"
    return cells


def text(curve: Curve) -> str:
    """Return the table with aligned columns, and all that is to be said about it."""
    cells = table(curve)
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    lines = ["  ".join(map(str.rjust, row, widths)) for row in cells]
    lines += ["", *_remarks(curve)]
    lines += [f"WARNING: {warning}" for warning in _warnings(curve)]
    lines += [f"FAILED: {failure}" for failure in _failures(curve)]
    return "\n".join(lines)


def _remarks(curve: Curve) -> Iterator[str]:
    for row in curve.rows:
        if row.variant.label != row.variant.text:
            yield f"{row.variant.label} is {row.variant.text}"
    if any(row.rounds for row in curve.rows):
        yield f"{_pace(curve)}: the median of the rounds (least–greatest), and the sum of their failed requests."
    for bottleneck, labels in _bottlenecks(curve).items():
        yield f"The limit was {bottleneck}, and not the cluster, with {curve.factor} {', '.join(labels)}."
    if not curve.is_complete:
        yield "The curve is not complete: it has the runs that had ended."


def _bottlenecks(curve: Curve) -> dict[str, list[str]]:
    """Return each thing but the cluster that was a limit, with the labels of its rows."""
    labels: dict[str, list[str]] = {}
    for row in curve.rows:
        if row.bottleneck not in ("", CLUSTER):
            labels.setdefault(row.bottleneck, []).append(row.variant.label)
    return labels


def _searches(curve: Curve) -> str:
    """Describe the searches briefly, for a plot's subtitle."""
    causes = [f"{bottleneck} ({', '.join(labels)})" for bottleneck, labels in _bottlenecks(curve).items()]
    if causes:
        return f"Limited by {' and '.join(causes)}."
    return "One search for each value."


def _pace(curve: Curve) -> str:
    if curve.rate_per_s is None:
        return "At the users' own pace"
    return f"At {curve.rate_per_s:,g} requests a second"


def _warnings(curve: Curve) -> Iterator[str]:
    for row in curve.rows:
        for warning in row.warnings:
            yield f"{curve.factor} {row.variant.label}, {warning}"


def _failures(curve: Curve) -> Iterator[str]:
    for row in curve.rows:
        for failure in row.failures:
            yield f"{curve.factor} {row.variant.label}, {failure}"


def records(curve: Curve) -> Iterator[dict[str, Any]]:
    """Yield the figures of each value, as the CSV file and ``-o json`` have them. What is unknown is None."""
    for row in curve.rows:
        record: dict[str, Any] = {
            curve.factor: row.variant.text,
            "limit_per_s": row.limit_per_s,
            "limited_by": row.bottleneck,
            "offered_per_s": curve.rate_per_s,
            "rounds": len(row.rounds),
        }
        for figure in TITLES:
            values = row.spread(figure)
            record[figure] = values and round(values.median, 3)
            record[f"least_{figure}"] = values and round(values.low, 3)
            record[f"greatest_{figure}"] = values and round(values.high, 3)
        yield record | {"error": "; ".join(row.failures)}


def write_csv(out: Path, curve: Curve) -> None:
    rows = list(records(curve))
    content = io.StringIO()
    writer = csv.DictWriter(content, list(rows[0]), lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)
    write_atomically(out / CSV, content.getvalue().encode())


def charts(curve: Curve) -> list[Curves]:
    """Return the plots that have a point. The values stand evenly spaced, in the order in which they were typed."""
    ticks = tuple(enumerate(map(_tick, curve.rows)))

    def chart(stem: str, title: str, finding: str, unit: str, line: Line) -> Curves:
        return Curves(stem, f"{title} by {curve.factor}", finding, curve.factor, unit, ticks, (line,), log_x=False)

    def of_rounds(figure: str) -> Line:
        return _line([row.spread(figure) for row in curve.rows])

    limits = [statistics.spread([row.limit_per_s]) if row.limit_per_s else None for row in curve.rows]
    rounds = f"{_pace(curve)}. Marks are medians; whiskers go from the least to the greatest round."
    found = [
        chart("limit", "Highest rate", _searches(curve), "requests a second", _line(limits)),
        chart("p50", "Median latency", rounds, "ms", of_rounds("p50_ms")),
        chart("p99", "99th percentile of latency", rounds, "ms", of_rounds("p99_ms")),
        chart("stall", "Longest stall", rounds, "ms", of_rounds("stall_ms")),
    ]
    if curve.rate_per_s is None:
        found.insert(0, chart("rate", "Rate", rounds, "requests a second", of_rounds("rate_per_s")))
    return [each for each in found if each.lines[0].points]


def _tick(row: Row) -> str:
    if row.failures:
        return f"{row.variant.label}\nFAILED"
    return row.variant.label


def overview(curve: Curve, title: str) -> Panels:
    """Return rate and latency as one picture."""
    panels = [replace(chart, y_label=OVERVIEW[chart.stem]) for chart in charts(curve) if chart.stem in OVERVIEW]
    finding = f"Latency {_pace(curve).lower()}."
    if any(row.limit_per_s for row in curve.rows):
        finding += f" {_searches(curve)}"
    return Panels("overview", title, finding, curve.factor, tuple(panels))


def _line(values: Sequence[Spread | None]) -> Line:
    return Line(wording.OURS, tuple(Point(place, value) for place, value in enumerate(values) if value))


def write_page(out: Path, curve: Curve, facts: Mapping[str, str]) -> None:
    """Write the page, each of its plots as a file too, and their overview. ``facts`` describe the set-up."""
    title = f"Rate and latency by {curve.factor}"
    remarks = "".join(f"<p>{escape(remark)}</p>" for remark in _remarks(curve))
    parts = [
        f'<header class="dkv"><h1>{title}</h1></header>',
        pages.banner("FAILED", list(_failures(curve))),
        f'<div class="dkv curve"><div class="scroll"><table>{_table_markup(curve)}</table></div>{remarks}</div>',
        pages.banner("Warning", list(_warnings(curve)), pages.AMBER),
    ]
    (out / PLOTS).mkdir(exist_ok=True)
    for chart in charts(curve):
        image = plots.svg(chart)
        write_atomically(out / PLOTS / f"{chart.stem}.svg", image.encode())
        parts.append(pages.picture(chart.title, image))
    joined = overview(curve, title)
    if joined.panels:
        write_atomically(out / PLOTS / f"{joined.stem}.svg", plots.svg(joined).encode())
    write_atomically(out / PAGE, pages.document(title, parts, facts).encode())


def _table_markup(curve: Curve) -> str:
    headings, *lines = table(curve)
    markup = "<tr>" + "".join(f"<th>{heading}</th>" for heading in headings) + "<th>runs</th></tr>"
    for row, cells in zip(curve.rows, lines, strict=True):
        figures = "".join(f"<td>{escape(cell)}</td>" for cell in cells)
        links = ", ".join(f'<a href="{folder}/{PAGE}">{name}</a>' for name, folder in row.runs.items())
        markup += f"<tr>{figures}<td>{links}</td></tr>"
    return markup
