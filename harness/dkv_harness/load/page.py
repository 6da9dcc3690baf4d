"""Adds dkv's section to Locust's web UI and HTML reports: the verdict, the table of events and the chart."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from html import escape
from typing import Any

from dkv_harness.load import chart
from dkv_harness.load.timeline import Timeline
from dkv_harness.measures import event_costs
from dkv_harness.measures.event_costs import Cost

MARK = 'id="dkv-timeline"'
ROUTE = "dkv/section"
STYLE = (
    "#dkv-timeline{max-width:1150px;margin:0 auto 70px;padding:0 16px;background:#fff;color:#18181b;"
    "font-family:system-ui,sans-serif}#dkv-timeline h2{font-weight:400;font-size:2.125rem;margin:0}"
    "#dkv-timeline p{margin:10px 0}#dkv-timeline table{border-collapse:collapse;width:100%;font-size:14px}"
    "#dkv-timeline :is(td,th){padding:3px 8px;text-align:right;border-bottom:1px solid #e4e4e7}"
    "#dkv-timeline :is(td,th):is(:nth-child(2),:last-child){text-align:left}"
    "#dkv-timeline .missed{color:#b91c1c;font-weight:bold}"
)
SCRIPT = f"""<style>#root>div{{min-height:0!important}}</style><div id="dkv"></div><script>
(async function refresh() {{
  try {{
    const reply = await fetch("{ROUTE}");
    if (reply.ok && !reply.redirected) document.getElementById("dkv").innerHTML = await reply.text();
  }} finally {{
    setTimeout(refresh, 2000);
  }}
}})();
</script>"""
"""The script that refreshes dkv's section in the web UI, as often as Locust refreshes its own statistics."""


def section(timeline: Timeline, rows: Sequence[Cost], verdict: Sequence[str]) -> str:
    """Render the section as HTML, or "" if nothing was recorded. ``verdict`` has the lines to show above the table."""
    if not timeline.users:
        return ""
    lines = (*verdict, *event_costs.remarks(rows))
    paragraphs = "".join(f'<p class="{"missed" if "MISSED" in line else "held"}">{escape(line)}</p>' for line in lines)
    return (
        f"<section {MARK}><style>{STYLE}</style><h2>Load and Cluster Faults</h2>{paragraphs}{_table(rows)}"
        f"<p>{chart.caption(timeline)}</p>{chart.svg(timeline, rows)}</section>"
    )


def _table(rows: Sequence[Cost]) -> str:
    def row(tag: str, texts: Sequence[str]) -> str:
        return f"<tr>{''.join(f'<{tag}>{escape(text)}</{tag}>' for text in texts)}</tr>"

    body = "".join(row("td", event_costs.cells(number, cost)) for number, cost in enumerate(rows))
    return f"<table>{row('th', event_costs.TITLES)}{body}</table>" if rows else ""


def appended(document: str, markup: str) -> str:
    """Insert ``markup`` at the end of an HTML document's body, unless the document already has dkv's section."""
    head, end, tail = document.rpartition("</body>")
    return document if MARK in document else head + markup + end + tail


def extend(web_ui: Any, current: Callable[[], str]) -> None:
    """Add the section that ``current`` returns to the web UI, where it updates live, and to its report download."""
    import flask  # A dependency of Locust. It must not be imported before Locust has patched the standard library.

    def add_to(response: Any) -> Any:
        if response.status_code == 200 and flask.request.path.endswith("/stats/report"):
            response.set_data(appended(response.get_data(as_text=True), current()))
        elif response.status_code == 200 and flask.request.endpoint == "locust.index":
            response.set_data(appended(response.get_data(as_text=True), SCRIPT))
        return response

    base = getattr(web_ui.environment.parsed_options, "web_base_path", "") or ""
    web_ui.app.add_url_rule(f"{base}/{ROUTE}", "dkv_section", web_ui.auth_required_if_enabled(lambda: current()))
    web_ui.app.after_request(add_to)
