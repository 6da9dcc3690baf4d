"""Writes a curve's files: the CSV file, the plots and the page."""

import csv
import io
from collections.abc import Mapping
from html import escape
from pathlib import Path

from dkv_harness.load.pages import page as pages
from dkv_harness.load.pages.results import PAGE, PLOTS
from dkv_harness.measure import answers, charts, event_charts, tables, tolerance
from dkv_harness.measure.figures import Curve
from dkv_harness.measure.files import CSV
from dkv_harness.results import plots
from dkv_harness.results.recording import write_atomically


def write_csv(out: Path, curve: Curve) -> None:
    rows = list(tables.records(curve))
    content = io.StringIO()
    writer = csv.DictWriter(content, list(rows[0]), lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)
    write_atomically(out / CSV, content.getvalue().encode())


def write_page(out: Path, curve: Curve, facts: Mapping[str, str]) -> None:
    """Write the page, and each of its plots as a file too. ``facts`` describe the set-up."""
    title = f"Throughput and latency by {' and '.join(curve.factors)}"
    kinds = tables.overall, tables.by_kind, tables.usage, tables.by_name, tables.by_event, tables.stalls_by_name
    grids = "".join(pages.grid(cells) for kind in kinds if (cells := kind(curve)))
    (out / PLOTS).mkdir(exist_ok=True)
    overview = charts.overview(curve, title)
    parts = [
        f'<header class="dkv"><h1>{title}</h1></header>',
        _judgement(curve),
        pages.banner(tables.limit_question(curve), answers.limits(curve), pages.GREY),
        _answer(curve),
        _picture(out, overview) if overview.panels else "",
        pages.banner("FAILED", tables.failures(curve)),
        pages.banner("Warning", tables.warnings(curve), pages.AMBER),
        f'<div class="dkv">{grids}{pages.paragraphs(tables.remarks(curve))}</div>',
    ]
    parts += [_picture(out, chart) for chart in event_charts.distributions(curve)]
    of_events = [_picture(out, chart) for chart in event_charts.pictures(curve)]
    if not event_charts.are_all_in(overview, curve):
        parts += of_events
    parts += [_picture(out, chart) for chart in charts.charts(curve)]
    write_atomically(out / PAGE, pages.document(title, [*parts, _links(curve)], facts).encode())


def _judgement(curve: Curve) -> str:
    if curve.tolerance is None:
        return ""
    verdict, sentence = tolerance.conclusion(curve)
    colour = {tolerance.PASSED: pages.GREEN, tolerance.CANNOT_TELL: pages.AMBER}.get(verdict, pages.RED)
    return f'{pages.banner(verdict, [sentence], colour)}<div class="dkv">{pages.grid(tolerance.cells(curve))}</div>'


def _answer(curve: Curve) -> str:
    lines = answers.lines(curve)
    if not lines:
        return ""
    colour = pages.GREEN if curve.is_complete else pages.AMBER
    if any(row.failures for row in curve.rows):
        colour = pages.RED
    return pages.banner(tables.question(curve), lines, colour)


def _picture(out: Path, chart: plots.Chart) -> str:
    """Write a plot's file, and return its markup for the page."""
    image = plots.svg(chart)
    write_atomically(out / PLOTS / f"{chart.stem}.svg", image.encode())
    return pages.picture(chart.title, image)


def _links(curve: Curve) -> str:
    markup = ""
    for row in curve.rows:
        links = ", ".join(f'<a href="{row.variant.folder(name)}/{PAGE}">{name}</a>' for name in row.runs)
        markup += f"<p>{escape(row.variant.title)}: {links or 'none'}</p>"
    return f'<div class="dkv"><h2>Reports of the runs</h2>{markup}</div>'
