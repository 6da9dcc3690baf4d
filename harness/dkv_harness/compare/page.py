"""Renders the page of a history, with the parts of a load test's report. It needs the extra ``load``."""

from __future__ import annotations

from dkv.errors import CompareExit
from dkv.notation import counted
from dkv_harness.compare import formatting, trend
from dkv_harness.compare.history import History
from dkv_harness.load.pages import page as pages
from dkv_harness.results import plots

COLOURS = {CompareExit.FINE: pages.GREEN, CompareExit.SLOWER: pages.RED, CompareExit.UNDECIDED: pages.AMBER}


def render(history: History) -> str:
    """Return a self-contained page: the verdict, the charts, the tests, and the last one beside its baseline."""
    title = f"Trend of {counted(len(history.entries), 'load test')}"
    verdict, sentences = trend.conclusion(history)
    tests = pages.grid(trend.cells(history)) + pages.paragraphs(trend.reasons(history))
    parts = [
        f'<header class="dkv"><h1>{title}</h1></header>',
        pages.banner(verdict, sentences, COLOURS[history.exit_code]),
        *(pages.picture(chart.title, plots.svg(chart)) for chart in trend.charts(history)),
        f'<div class="dkv"><h2>Runs</h2>{tests}</div>',
    ]
    if found := history.last.comparison:
        lines = [formatting.HEAD, *map(formatting.texts, found.rows)]
        # The verdict is first, since a long description scrolls the last columns out of view.
        rows = pages.grid([(verdict, what, a, b, ratio) for what, _, a, b, ratio, _, verdict in lines])
        notes = pages.paragraphs([f"A is {found.a.name}, and B is {found.b.name}.", *found.warnings])
        parts.append(f'<div class="dkv"><h2>The last run beside its baseline</h2>{rows}{notes}</div>')
    manifest = history.last.run.manifest if history.last.run else {}
    return pages.document(title, parts, {"command of the last run": str(manifest.get("command", "unknown"))})
