"""Adds dkv's section to Locust's web UI and HTML reports: the headline, the verdict, the chart and the events."""

import json
import os
from base64 import b64encode
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from html import escape
from pathlib import Path
from typing import Any

import gevent

from dkv.notation import counted
from dkv.protocol.addresses import is_loopback
from dkv_harness.load.counters.timeline import Headline, Timeline
from dkv_harness.load.options.flags import note_typed_keys, parse_keys
from dkv_harness.load.pages import chart, drawing
from dkv_harness.load.verdict import answer, profile_text
from dkv_harness.load.verdict.verdict import CLOSED_LOOP, FAILED, PASSED, Verdict
from dkv_harness.report import theme
from dkv_harness.results import event_result, event_table, record, stalls_by_name, wording
from dkv_harness.results.event_result import EventResult, Unit, numbered
from dkv_harness.results.record import Affects, Result
from dkv_harness.results.repetitions import summarised
from dkv_harness.runtime.masking import masked
from dkv_harness.survey.survey import Health

MARK = 'id="dkv-timeline"'
ROOT = '<div id="root">'
ROUTE = "dkv/section"
RED = drawing.RED
GREEN = drawing.GREEN
AMBER = drawing.AMBER
GREY = drawing.GREY
HEALTH_COLOURS = {Health.HEALTHY: GREEN, Health.DEGRADED: AMBER, None: GREY}
"""The colour of the headline for each health. Any other health is red."""
STALLS_BY_KIND = event_result.BY_KEY["write_stall_ms"], event_result.BY_KEY["read_stall_ms"]
MEDIANS_MAX = 12
"""The most events in a report's headline, which must leave room on the first screen."""
GUARDED_OPTIONS = (
    *("dkv_run_dir", "dkv_system", "locustfile", "config", "config_users", "html_file", "json_file", "csv_prefix"),
    *("logfile", "tls_cert", "tls_key", "build_path", "dkv_nodes", "dkv_setup"),
)
"""The options that a visitor of the web UI must not set, because they name a file or a module, or start nodes.

The form has no fields for them, but Locust accepts any option that is posted.
"""
START = "locust.swarm"
USER_SETTINGS = "locust.update_user"
GUARDED_VIEWS = (START, USER_SETTINGS)
"""The endpoints of Locust's web UI whose input dkv validates before Locust handles it."""
START_S = 0.2
"""How long the response to the web UI's Start button waits to see whether dkv refuses the test.

A refusal that comes later is shown only in dkv's section of the page.
"""


def style(*more: str) -> str:
    """Render the stylesheet of dkv's section, followed by the files ``more``."""
    layout = "".join(theme.asset(__package__, name) for name in ("load.css", *more))
    return f"<style>{theme.stylesheet(layout)}</style>"


def document(title: str, parts: Sequence[str], facts: Mapping[str, str]) -> str:
    """Render a self-contained page from the markup in ``parts``, with the ``facts`` of its set-up at the end."""
    listed = "".join(f"<dt>{name}</dt><dd>{escape(value)}</dd>" for name, value in facts.items())
    return (
        f'<!doctype html><html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">'
        f"<title>{escape(title)}</title>{style()}<body>{''.join(parts)}"
        f'<div class="dkv"><h2>Set-up</h2><dl>{listed}</dl></div></body></html>\n'
    )


def picture(name: str, image: str) -> str:
    """Render an SVG as a data URL, so that none of its text can become part of the page."""
    source = f"data:image/svg+xml;base64,{b64encode(image.encode()).decode()}"
    return f'<div class="dkv"><img alt="{escape(name)}" src="{source}"></div>'


def banner(title: str, lines: Sequence[str], colour: str = RED) -> str:
    """Render a coloured box with a heading and ``lines``. Without lines, return "" unless the colour is GREEN."""
    if colour != GREEN and not lines:
        return ""
    body = f"<b>{escape(title)}</b>" + "".join(f"<div>{escape(line)}</div>" for line in lines)
    return f'<div class="dkv"><div class="banner" role="status" style="--tone:{colour}">{body}</div></div>'


def headline(latest: Headline | None, *, is_over: bool = False, fleet: str = "") -> str:
    """Render the cluster's latest status line, or "" if there is none.

    ``is_over`` says that the test has ended. The cluster is then no longer polled, so the status may be out of date.
    """
    if latest is None:
        return ""
    word, dot, facts = masked(latest.text).partition(" · ")
    if fleet:
        facts += f" · under {fleet}"
    when = "At the test&#39;s end: " if is_over else ""
    colour = HEALTH_COLOURS.get(latest.health, RED)
    return (
        f'<div class="dkv"><p class="headline" style="--tone:{colour}" title="{escape(word + dot + facts)}">'
        f"{when}<b>{escape(word)}</b> {escape(facts)}</p></div>"
    )


def verdict_banner(verdict: Verdict) -> str:
    title = PASSED if verdict.held else FAILED
    if differing := [difference.short for difference in verdict.differences if difference.short]:
        title += f" ({', '.join(differing)})"
    judged = banner(title, [*verdict.missed, *verdict.met], GREEN if verdict.held else RED)
    return judged + banner("Warning", verdict.warnings, AMBER)


def answer_line(sentences: Sequence[str], kept: Path | None) -> str:
    """Render a test's result and where it was kept, for Locust's pages."""
    first, *others = sentences
    if kept:
        others.append(f"The run is kept in {kept}.")
    return f'<div class="dkv"><p class="answer"><b>{escape(first)}</b> {escape(" ".join(others))}</p></div>'


def rates_section(result: Result) -> str:
    """Render the steps of a search, or the stages of a varying rate. Return "" for any other test."""
    if result.limit:
        return (
            f'<div class="dkv" id="dkv-steps"><h2>Steps of the search</h2>{grid(answer.step_table(result.limit))}</div>'
        )
    if result.stages:
        stages = grid(record.stage_table(result.stages))
        return f'<div class="dkv" id="dkv-stages"><h2>Stages of the rate</h2>{stages}</div>'
    return ""


def refusal(reason: str, last_section: str) -> str:
    """Render why a test did not start, above the section on the last test if there is one."""
    below = ["The results below are those of the last test."] if last_section else []
    return banner("The test did not start", [reason, *below]) + last_section


def worst_event(rows: Sequence[EventResult]) -> str:
    """Render the stall and failures of the worst event so far, and of the latest if that is another.

    Failures are worse than any stall. It links to the table, which is below Locust's statistics.
    """
    begun = [place for place, row in enumerate(rows) if place and row.window.at_s]
    if not begun:
        return ""
    begun.sort(key=lambda place: rows[place].window.at_s)
    worst = max(begun, key=lambda place: (rows[place].failed, rows[place].stall_ms or 0))
    shown = {worst: "Worst: "} if len(begun) > 1 else {worst: ""}
    shown.setdefault(begun[-1], "Latest: ")
    events = "".join(_event_cost(label, place, rows[place]) for place, label in shown.items())
    failed = sum(row.failed for _, row in numbered(rows))
    in_all = f" ({counted(failed, 'failure')} in all)" if failed > sum(rows[place].failed for place in shown) else ""
    return f'<div class="dkv"><p class="worst">{events}<a href="#dkv-events">Table of events{in_all}</a></p></div>'


def event_medians(rows: Sequence[EventResult]) -> str:
    """Render the median stall and the failures of each repeated event. ``rows`` has one row for all repetitions."""
    repeated = [(number, row) for number, row in enumerate(rows) if row.repetitions]
    if not repeated:
        return ""
    repeated.sort(key=lambda each: (-each[1].failed, -(each[1].stall_ms or 0)))  # The first is emphasised.
    events = "".join(_event_cost("", number, row) for number, row in repeated[:MEDIANS_MAX])
    return f'<div class="dkv"><p class="worst">{events}<a href="#dkv-events">Table of events</a></p></div>'


def _event_cost(label: str, place: int, row: EventResult) -> str:
    name = f"{label}{row.window.name_at(place)}".capitalize()
    title = escape(row.window.title)
    stall = "no requests" if row.stall_ms is None else f"stall {wording.duration(row.stall_ms)}"
    if row.repetitions and row.stall_ms is not None:
        stall = f"median {stall}"
    cost = f"{stall}, {counted(row.failed, 'failure')}{' so far' if row.is_unfinished else ''}"
    return f'<span><span title="{title}">{name}, {title}:</span> <b>{cost}</b></span> '


def cause_line(result: Result) -> str:
    """Render one line with the diagnosed cause of the test's latency, for Locust's pages.

    It links to the details, which are below Locust's statistics.
    """
    if not profile_text.terminal_lines(result):
        return ""
    text = escape(profile_text.cause(result))
    return f'<div class="dkv"><p class="cause"><a href="#dkv-profile" title="{text}">{text}</a></p></div>'


def grid(rows: Sequence[Sequence[str]]) -> str:
    """Render a table of texts, whose first row has the headings."""
    markup = ""
    for number, row in enumerate(rows):
        tag = "td" if number else "th"
        markup += "<tr>" + "".join(f"<{tag}>{escape(cell)}</{tag}>" for cell in row) + "</tr>"
    return f'<div class="scroll"><table class="numbers">{markup}</table></div>'


def paragraphs(texts: Iterable[str]) -> str:
    return "".join(f"<p>{escape(text)}</p>" for text in texts)


def requests_section(result: Result) -> str:
    """Render the latencies for each request name and for all reads and writes, and the diagnosed cause of the
    latency.
    """
    marks = {kind: record.mark(kind, [result]) for kind in Affects}
    totals = {wording.READS: result.reads, wording.WRITES: result.writes, "all": result.all}
    table = grid(record.latency_table([*result.names.items(), *totals.items()], marks))
    remarks = [*map(str, result.failure_messages), profile_text.cause(result)]
    if any(marks.values()):
        remarks.append(record.MARK_LEGEND)
    return f'<div class="dkv"><h2>Requests</h2>{table}{paragraphs(remarks)}</div>'


def _profile_section(timeline: Timeline, result: Result) -> str:
    profile = result.profile
    period = "the lowest step that missed" if result.limit else "the measured time"
    legend = f"Means over {period}. CPU is a share of one core; core wait and throttled are shares of the time."
    legend += " Memory is the peak."
    remarks = [legend, *profile_text.service_lines(result), *profile_text.machine_lines(profile)]
    if profile.unseen:
        remarks.append(profile_text.unseen(profile))
    table = grid(profile_text.node_table(profile)) if profile.nodes else ""
    latencies = grid(profile_text.latency_table(result)) if result.nodes else ""
    return (
        f'<section class="dkv" id="dkv-profile"><h2>Where the time went</h2>'
        f"{paragraphs([profile_text.cause(result)])}{latencies}{table}"
        f"{paragraphs(remarks)}{_scrolling(chart.resources_svg(timeline))}</section>"
    )


def section(
    timeline: Timeline,
    rows: Sequence[EventResult],
    result: Result | None = None,
    *,
    is_closed_loop: bool = False,
    conditions: str = "",
) -> str:
    """Render the charts and the table of events, or "" if nothing was recorded. A running test has no ``result``."""
    if not timeline.users:
        return ""
    main = f'<section class="dkv" {MARK}><h2>Load and faults</h2>{_scrolling(chart.svg(timeline, rows))}</section>'
    notes = [chart.caption(timeline)]
    if conditions:
        notes.append(f"Conditions: {conditions}.")
    events = ""
    if rows:
        events = _events(rows, timeline.zero_s, result)
        legends = [event_table.LEGEND, "the events' longest stall is marked"]
        notes.append(
            _sentences([event_table.REPEATED_LEGEND] if any(row.window.repetition for row in rows) else legends)
        )
    if rows and is_closed_loop:
        notes.append(_sentences([CLOSED_LOOP]))
    details = _details("notes", "Notes on the chart and the columns", paragraphs(notes))
    details += _details("usage", "Users, CPU and memory", _scrolling(chart.usage_svg(timeline)))
    if all_lanes := chart.all_lanes_svg(timeline):
        details += _details("lanes", "All nodes", _scrolling(all_lanes))
    profile = _profile_section(timeline, result) if result else ""
    return f'{main}<section class="dkv" id="dkv-events">{events}{details}</section>{profile}'


def _scrolling(image: str) -> str:
    return f'<div class="scroll">{image}</div>'


def _details(name: str, summary: str, markup: str) -> str:
    """Wrap ``markup`` in a collapsible ``<details>`` element.

    ``name`` gives it an id, by which the page's script keeps it open when the page updates.
    """
    return f'<details id="dkv-{name}"><summary>{summary}</summary>{markup}</details>'


def _sentences(lines: Iterable[str]) -> str:
    return " ".join(f"{line[0].upper()}{line[1:]}." for line in lines)


def _events(rows: Sequence[EventResult], zero_s: float, result: Result | None) -> str:
    """Render the table of events, followed by the notes that apply to this test's rows."""
    mark = record.mark(Affects.EVENTS, [result] if result else [])
    remarks = [_sentences(event_table.remarks(rows)), record.MARK_LEGEND if mark else ""]
    shown = summarised(rows)
    by_name = stalls_by_name.grid(shown)
    tables = _table(shown, zero_s, mark) + (grid(by_name) if by_name else "")
    return f"<h2>Events</h2>{tables}{paragraphs(filter(None, remarks))}"


def _table(rows: Sequence[EventResult], zero_s: float, mark: str) -> str:
    worst_ms = max((row.stall_ms or 0 for row in rows[1:]), default=0)
    fields = event_table.fields_of(rows, zero_s)
    markup = "<tr><th></th><th>event</th>"
    for field in fields:
        is_time = field.column and field.column.unit is Unit.MS
        markup += f"<th>{field.title}{mark if is_time else ''}</th>"
    for number, row in numbered(rows):
        markup += f"</tr><tr><td>{number or ''}</td><td>{escape(row.window.title)}</td>"
        for field in fields:
            text = escape((field.page_text or field.text)(row))
            if number and field.column and field.column in STALLS_BY_KIND and field.column.of(row) == worst_ms:
                markup += f"<td><mark>{text}</mark></td>"
            elif field.column is event_result.FAILED and row.failures:
                markup += f'<td class="failed">{text}</td>'
            else:
                markup += f"<td>{text}</td>"
    return f'<div class="scroll"><table>{markup}</tr></table></div>'


def with_section(document: str, markup: str, *styles: str) -> str:
    """Insert dkv's section (``markup``) into a Locust HTML page, above Locust's own content.

    The page is returned unchanged if it already has that section.
    """
    if not markup or MARK in document:
        return document
    head, root, tail = document.rpartition(ROOT if ROOT in document else "</body>")
    script = f'<script type="module">{theme.asset(__package__, "locust.js")}</script>'
    return head + style(*styles) + markup + script + root + tail


def forbidden(form: Mapping[str, str], given: Mapping[str, Any], here: Path) -> str:
    """Return the reason for rejecting a form posted to the web UI, or "" if the form is allowed.

    The web UI has no login, so its visitors are not trusted. ``given`` has the options of the command line, and
    ``here`` is the working directory.
    """
    changed = {name: value for name, value in form.items() if value != str(given.get(name) or "")}
    if named := [name for name in GUARDED_OPTIONS if name in changed]:
        return f"{named[0]} can be set only on the command line"
    if "@" in changed.get("dkv_events", ""):
        return "--dkv-events: @FILE is read only on the command line; write the events themselves here"
    if (out := changed.get("dkv_out")) and here.resolve() not in Path(os.path.realpath(here / out)).parents:
        return "--dkv-out: the page writes only below the working directory; name another on the command line"
    return ""


def _with_plain_keys(form: Any) -> Any:
    """Return a copy of the form in which a number of keys such as ``10k`` is an integer, as Locust expects."""
    plain = form.copy()
    if "dkv_keys" in form:
        with suppress(ValueError):  # ``_not_a_number`` reports it.
            plain["dkv_keys"] = str(parse_keys(form["dkv_keys"]))
    return type(form)(plain)


def _not_a_number(form: Mapping[str, str], given: Mapping[str, Any]) -> str:
    """Return an error message if a numeric field of the form cannot be converted to its flag's type, or else ""."""
    kinds = {name: type(value) for name, value in given.items()} | {"user_count": int, "spawn_rate": float}
    for name, text in form.items():
        if kinds.get(name) in (int, float) and name != "run_time":
            try:
                kinds[name](text)
            except ValueError as error:
                return f"a field needs a number: {error}"
    return ""


def forbidden_setting(settings: Mapping[str, Any], users: Mapping[str, Any]) -> str:
    """Return why a visitor of the web UI may not post these settings of a user class, or "" if they are allowed.

    Locust sets any attribute that is posted. A visitor could set ``proxy_host``, and so receive the access token of
    dkv's users.
    """
    from dkv_harness.load.pacing.choices import uses_cluster  # It imports Locust, which a kept page does not need.

    user = users[settings["user_class_name"]]
    names = [name for name in settings if uses_cluster(user) and hasattr(user, name) and name not in user.json()]
    return f"{names[0]} can be set only in the locustfile" if names else ""


def exposure(web_ui: Any) -> str:
    """Return a warning if there is a page that other machines can reach without a login, or else ""."""
    if web_ui is None or web_ui.web_login or is_loopback(web_ui.host or ""):
        return ""
    where = web_ui.host if web_ui.host not in (None, "", "*") else "all addresses"
    return f"the page listens on {where} with no login, so a visitor can load any host: add --web-login"


def extend(
    web_ui: Any,
    current: Callable[[], str],
    after_form: Callable[[], str],
    is_preparing: Callable[[], bool],
    before_form: Callable[[Mapping[str, str]], None] = lambda _: None,
    limit_per_s: Callable[[], float | None] = lambda: None,
) -> None:
    """Add the section that ``current`` returns to the web UI, where it updates live, and to its report download.

    ``before_form`` gets the form of Start or Edit before Locust does. ``after_form`` is called once Locust has taken
    it, and returns why it was refused, or "".

    While ``is_preparing``, as when keys are written first, Locust still calls itself ready or stopped. Its page would
    take that for the test's end and never ask again, so the page is told that users are spawning.

    After a search, the rate in Locust's header is ``limit_per_s``. The last step's would be one that may have failed.
    """
    import flask  # A dependency of Locust. It must not be imported before Locust has patched the standard library.

    def add_to(response: Any) -> Any:
        if response.status_code == 200 and flask.request.path.endswith("/stats/report"):
            response.set_data(with_section(response.get_data(as_text=True), current()))
        elif response.status_code == 200 and flask.request.endpoint == "locust.index":
            live = f'<div id="dkv" data-route="{ROUTE}"></div>'
            response.set_data(with_section(response.get_data(as_text=True), live, "locust.css"))
        elif response.status_code == 200 and flask.request.endpoint == "locust.request_stats":
            if is_preparing():
                response.set_data(flask.json.dumps(response.json | {"state": "spawning"}))
            elif (rate_per_s := limit_per_s()) is not None:
                response.set_data(flask.json.dumps(response.json | {"current_rps": rate_per_s}))
        elif response.status_code == 200 and flask.request.endpoint == START and response.json["success"]:
            gevent.sleep(START_S)
            if refusal := after_form():
                return refused(refusal)
        return response

    def refused(message: str) -> Any:
        return flask.jsonify(success=False, message=masked(message), host=masked(web_ui.environment.host or ""))

    @web_ui.auth_required_if_enabled  # type: ignore[untyped-decorator]
    def check() -> Any:
        if flask.request.endpoint == USER_SETTINGS:
            refusal = forbidden_setting(json.loads(flask.request.data), web_ui.environment.available_user_classes)
            return (refused(refusal), 403) if refusal else None
        typed_keys = flask.request.form.get("dkv_keys")
        flask.request.form = _with_plain_keys(flask.request.form)
        refusal = forbidden(flask.request.form, given, Path.cwd()) or _not_a_number(flask.request.form, given)
        if refusal:
            return refused(refusal)
        if typed_keys is not None:
            note_typed_keys(web_ui.environment.parsed_options, typed_keys)
        before_form(flask.request.form)
        return None

    given = dict(getattr(web_ui.environment.parsed_options, "__dict__", {}))
    web_ui.app.before_request(lambda: check() if flask.request.endpoint in GUARDED_VIEWS else None)
    base = getattr(web_ui.environment.parsed_options, "web_base_path", "") or ""
    web_ui.app.add_url_rule(f"{base}/{ROUTE}", "dkv_section", web_ui.auth_required_if_enabled(lambda: current()))
    web_ui.app.after_request(add_to)
    # The form has its fields in the order of the template's JSON, which is then that of the flags.
    web_ui.app.jinja_env.policies["json.dumps_kwargs"] = {"sort_keys": False}
