"""Renders the page of a history, with the parts of a load test's report. It needs the extra ``load``."""

from collections.abc import Sequence
from html import escape

from dkv.errors import CompareExit
from dkv.notation import counted
from dkv_harness.compare import charts, formatting, trend
from dkv_harness.compare.history import Entry, History, Status
from dkv_harness.compare.rows import Comparison
from dkv_harness.load.pages import page as pages
from dkv_harness.load.verdict import profile_text
from dkv_harness.results import plots
from dkv_harness.results.causes import Limiter

COLOURS = {CompareExit.FINE: pages.GREEN, CompareExit.SLOWER: pages.RED, CompareExit.UNDECIDED: pages.AMBER}
TONES = {
    **dict.fromkeys((Status.FINE, Status.ACCEPTED), "good"),
    **dict.fromkeys((Status.REGRESSION, Status.FAILED), "bad"),
    **dict.fromkeys((Status.SUSPECT, Status.DISTURBED, Status.UNJUDGED), "warn"),
}
"""The CSS class that colours each verdict. The others are grey."""
WORDS = ("run", "verdict", trend.CAUSE, trend.BEGAN, trend.VERSION)
"""The columns of the table of runs that are no numbers."""


def render(history: History, reports: Sequence[str]) -> str:
    """Return a self-contained page. Its first screen has the verdict, the chart that shows it, and the latest runs.

    ``reports`` has the URL of each test's report, or "" if it has none.
    """
    title = f"Trend of {counted(len(history.entries), 'load test')}"
    word, answer, remarks, _ = trend.conclusion(history)
    sentences = [answer, *_cause(history)]
    first, *others = (pages.picture(chart.title, plots.svg(chart)) for chart in charts.of_history(history))
    parts = [
        f'<header class="dkv"><h1>{title}</h1><p>{escape(trend.load(history))}</p></header>',
        pages.banner(word, sentences, COLOURS[history.exit_code]),
        first,
        f'<div class="dkv">{_runs(history, reports)}{pages.paragraphs(remarks)}</div>',
    ]
    if found := history.last.comparison:
        heading = f"<h2>The last run beside its baseline</h2>{pages.paragraphs([trend.baseline(history)])}"
        parts.append(f'<div class="dkv">{heading}{_results(found)}</div>')
    if notes := pages.paragraphs(trend.notes(history, " ".join(sentences))):
        parts.append(f'<div class="dkv"><h2>Notes</h2>{notes}</div>')
    body = f'<main class="trend">{"".join([*parts, *others])}</main>'
    return pages.document(title, [body], _facts(history.last))


def _cause(history: History) -> list[str]:
    if history.is_slower_but_disturbed:
        return [history.last.reason]
    result = history.last.result
    if history.since is None or result is None or result.diagnosis.label == Limiter.UNCLEAR:
        return []
    return [profile_text.cause(result)]


def _runs(history: History, reports: Sequence[str]) -> str:
    """Render the table of runs. The latest is first, so that it is on the first screen of a long history."""
    columns = trend.columns(history)
    rows = []
    for place, (entry, report) in enumerate(zip(history.entries, reports, strict=True)):
        markups = {head: _marked(*cells[place]) for head, cells in columns.items()}
        if report:
            markups["run"] = f'<a href="{escape(report)}">{markups["run"]}</a>'
        markups["verdict"] = f'<span class="verdict {TONES.get(entry.status, "")}">{markups["verdict"]}</span>'
        if entry.result:
            explanation = escape(profile_text.cause(entry.result))
            markups[trend.CAUSE] = f'<span title="{explanation}">{markups[trend.CAUSE]}</span>'
        rows.append([*markups.values()])
    return _table([*columns], rows[::-1], WORDS)


def _results(found: Comparison) -> str:
    heads, *rows = formatting.cells(found)
    markups = [
        [*map(escape, cells[:-1]), _marked(cells[-1], row.is_regression)]
        for cells, row in zip(rows, found.rows, strict=True)
    ]
    return _table(heads, markups, (heads[0], heads[-1]))


def _marked(text: str, has_regressed: bool) -> str:
    return f'<b class="regressed">{escape(text)}</b>' if has_regressed else escape(text)


def _table(heads: Sequence[str], rows: Sequence[Sequence[str]], words: Sequence[str]) -> str:
    """Render rows of markup. The columns whose headings are in ``words`` are aligned left."""

    def line(tag: str, cells: Sequence[str]) -> str:
        opened = (f'<{tag} class="words">' if head in words else f"<{tag}>" for head in heads)
        return "<tr>" + "".join(f"{start}{cell}</{tag}>" for start, cell in zip(opened, cells, strict=True)) + "</tr>"

    body = "".join(line("td", row) for row in rows)
    return f'<div class="scroll"><table class="numbers">{line("th", [*map(escape, heads)])}{body}</table></div>'


def _facts(last: Entry) -> dict[str, str]:
    facts = {"command of the last run": str(last.run.manifest.get("command", "unknown")) if last.run else "unknown"}
    if last.run and last.run.cpu_model:
        facts["CPU of the last run"] = last.run.cpu_model
    return facts
