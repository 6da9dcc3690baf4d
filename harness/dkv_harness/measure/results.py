"""Writes a curve's files: the CSV file, the plots and the page."""

from __future__ import annotations

import csv
import io
from collections.abc import Mapping
from html import escape
from pathlib import Path

from dkv_harness.load.pages import page as pages
from dkv_harness.load.pages.results import PAGE, PLOTS
from dkv_harness.measure import charts, tables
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
    """Write the page, each of its plots as a file too, and their overview. ``facts`` describe the set-up."""
    title = f"Throughput and latency by {' and '.join(curve.factors)}"
    every_table = tables.overall(curve), tables.by_kind(curve), tables.by_event(curve)
    grids = "".join(pages.grid(cells) for cells in every_table if cells)
    parts = [
        f'<header class="dkv"><h1>{title}</h1></header>',
        pages.banner("FAILED", tables.failures(curve)),
        pages.banner("Warning", tables.warnings(curve), pages.AMBER),
        f'<div class="dkv">{grids}{pages.paragraphs(tables.remarks(curve))}</div>',
    ]
    (out / PLOTS).mkdir(exist_ok=True)
    drawn: list[plots.Chart] = [*charts.of_events(curve), *charts.charts(curve)]
    for chart in drawn:
        image = plots.svg(chart)
        write_atomically(out / PLOTS / f"{chart.stem}.svg", image.encode())
        parts.append(pages.picture(chart.title, image))
    joined = charts.overview(curve, title)
    if joined.panels:
        write_atomically(out / PLOTS / f"{joined.stem}.svg", plots.svg(joined).encode())
    write_atomically(out / PAGE, pages.document(title, [*parts, _links(curve)], facts).encode())


def _links(curve: Curve) -> str:
    markup = ""
    for row in curve.rows:
        links = ", ".join(f'<a href="{row.variant.folder(name)}/{PAGE}">{name}</a>' for name in row.runs)
        markup += f"<p>{escape(row.variant.title)}: {links or 'none'}</p>"
    return f'<div class="dkv"><h2>Reports of the runs</h2>{markup}</div>'
