"""Adds dkv's section to Locust's web UI and HTML reports: the verdict, the table of events and the chart."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from html import escape
from pathlib import Path
from typing import Any

import gevent

from dkv_harness.load import chart
from dkv_harness.load.timeline import Timeline
from dkv_harness.load.verdict import CLOSED_LOOP, FAILED, PASSED, Verdict
from dkv_harness.masking import masked
from dkv_harness.measures import event_costs
from dkv_harness.measures.event_costs import Cost

MARK = 'id="dkv-timeline"'
ROUTE = "dkv/section"
STYLE = (
    "#dkv-timeline{max-width:1150px;margin:0 auto 70px;padding:0 16px;background:#fff;color:#18181b;"
    "font-family:system-ui,sans-serif}#dkv-timeline h2{font-weight:400;font-size:1.5rem;margin:0}"
    "#dkv-timeline p{margin:10px 0}#dkv-timeline table{border-collapse:collapse;width:100%;font-size:14px}"
    "#dkv-timeline :is(td,th){padding:3px 8px;text-align:right;border-bottom:1px solid #e4e4e7}"
    "#dkv-timeline :is(td,th):is(:nth-child(2),:last-child){text-align:left}"
    "#dkv-timeline td:not(:nth-child(2),:last-child){white-space:nowrap}"
)
BANNER = "max-width:1118px;margin:12px auto;padding:8px 16px;font:16px/1.5 system-ui,sans-serif;overflow-wrap:anywhere"
RED, GREEN = "background:#fee2e2;color:#7f1d1d", "background:#dcfce7;color:#14532d"
AMBER = "background:#fef3c7;color:#78350f"
PATH_OPTIONS = (
    *("dkv_run_dir", "dkv_system", "locustfile", "config", "config_users", "html_file", "json_file", "csv_prefix"),
    *("logfile", "tls_cert", "tls_key", "build_path"),
)
"""The options that name a file or a module. The form has no field for them, but Locust takes any that is posted."""
START_S = 0.2
"""How long the answer to Start waits for a refusal. One that comes later is shown in dkv's section alone."""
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


def banner(title: str, lines: Sequence[str], colours: str = RED) -> str:
    """Render a coloured box with a heading, or "" if it has no lines and is not green."""
    if colours != GREEN and not lines:
        return ""
    body = "".join(f"<div>{escape(line)}</div>" for line in lines)
    style = f"{BANNER};{colours}"
    return f'<div role="status" style="{style}"><b style="font-size:1.4em">{escape(title)}</b>{body}</div>'


def verdict_banner(verdict: Verdict) -> str:
    return banner(PASSED if verdict.held else FAILED, [*verdict.missed, *verdict.met], GREEN if verdict.held else RED)


def section(timeline: Timeline, rows: Sequence[Cost], *, is_closed_loop: bool = False) -> str:
    """Render the table of events and the chart as HTML, or "" if nothing was recorded."""
    if not timeline.users:
        return ""
    lines = [*event_costs.remarks(rows), *([CLOSED_LOOP] if rows and is_closed_loop else [])]
    remarks = "".join(f"<p>{escape(line[0].upper() + line[1:])}.</p>" for line in lines)
    return (
        f"<section {MARK}><style>{STYLE}</style><h2>Load and Cluster Faults</h2>{_table(rows, timeline.zero_s)}"
        f"{remarks}<p>{chart.caption(timeline)}</p>{chart.svg(timeline, rows)}</section>"
    )


def _table(rows: Sequence[Cost], zero_s: float) -> str:
    def row(tag: str, texts: Sequence[str]) -> str:
        return f"<tr>{''.join(f'<{tag}>{escape(text)}</{tag}>' for text in texts)}</tr>"

    body = "".join(row("td", event_costs.cells(number, cost, zero_s)) for number, cost in event_costs.numbered(rows))
    return f"<table>{row('th', event_costs.TITLES)}{body}</table>" if rows else ""


def appended(document: str, markup: str) -> str:
    """Insert ``markup`` at the end of an HTML document's body, unless the document already has dkv's section."""
    head, end, tail = document.rpartition("</body>")
    return document if MARK in document else head + markup + end + tail


def with_report(document: str, markup: str) -> str:
    """Put ``markup`` before Locust's own part of its HTML report, unless that has dkv's section."""
    head, root, tail = document.partition('<div id="root">')
    return head + markup + root + tail if root and MARK not in document else appended(document, markup)


def forbidden(form: Mapping[str, str], given: Mapping[str, Any], here: Path) -> str:
    """Return why a visitor may not post this form, or "". The page has no login, so a visitor may be anybody.

    ``given`` has the options of the command line, and ``here`` is the working directory.
    """
    changed = {name: value for name, value in form.items() if value != str(given.get(name) or "")}
    if named := [name for name in PATH_OPTIONS if name in changed]:
        return f"{named[0]} can be set only on the command line"
    if "@" in changed.get("dkv_events", ""):
        return "--dkv-events: @FILE is read only on the command line; write the events themselves here"
    if (out := changed.get("dkv_out")) and here.resolve() not in Path(os.path.realpath(here / out)).parents:
        return "--dkv-out: the page writes only below the working directory; name another on the command line"
    return ""


def extend(web_ui: Any, current: Callable[[], str], on_start: Callable[[Any], str]) -> None:
    """Add the section that ``current`` returns to the web UI, where it updates live, and to its report download.

    ``on_start`` gets the form of Start or Edit after Locust has taken it, and returns why it was refused, or "".
    """
    import flask  # A dependency of Locust. It must not be imported before Locust has patched the standard library.

    def add_to(response: Any) -> Any:
        if response.status_code == 200 and flask.request.path.endswith("/stats/report"):
            response.set_data(with_report(response.get_data(as_text=True), current()))
        elif response.status_code == 200 and flask.request.endpoint == "locust.index":
            response.set_data(appended(response.get_data(as_text=True), SCRIPT))
        elif response.status_code == 200 and flask.request.endpoint == "locust.swarm" and response.json["success"]:
            gevent.sleep(START_S)
            if refusal := on_start(flask.request.form):
                return refused(refusal)
        return response

    def refused(message: str) -> Any:
        return flask.jsonify(success=False, message=masked(message), host=masked(web_ui.environment.host or ""))

    def checked_start() -> Any:
        try:
            refusal = forbidden(flask.request.form, given, Path.cwd())
            return refused(refusal) if refusal else start()
        except ValueError as error:  # Locust converts each field to its flag's type.
            return refused(f"a field needs a number: {error}")

    views, given = web_ui.app.view_functions, dict(getattr(web_ui.environment.parsed_options, "__dict__", {}))
    start, views["locust.swarm"] = views["locust.swarm"], web_ui.auth_required_if_enabled(checked_start)
    base = getattr(web_ui.environment.parsed_options, "web_base_path", "") or ""
    web_ui.app.add_url_rule(f"{base}/{ROUTE}", "dkv_section", web_ui.auth_required_if_enabled(lambda: current()))
    web_ui.app.after_request(add_to)
