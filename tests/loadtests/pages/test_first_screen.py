"""The top of Locust's page: the headline, and a chart with a lane for each node and a mark for each event."""

import asyncio
import json
import re
from itertools import pairwise
from pathlib import Path
from xml.etree import ElementTree

import pytest
from dkv_harness.load.counters.timeline import JOINS, LEADS, Condition, Headline, Span, Timeline
from dkv_harness.load.pages import chart, lanes, marks, page
from dkv_harness.load.pages.drawing import GREEN, GREY, PURPLE, RED, WIDTH, Axis
from dkv_harness.results import fleet_rows
from dkv_harness.results.event_result import EventResult, EventWindow
from dkv_harness.survey.survey import Health

from tests.browser import browser, program

AXIS = Axis(range(100, 200))


def timeline_of(nodes: list[str], *conditions: Condition) -> Timeline:
    timeline = Timeline()
    for at_s in (100, 199):
        timeline.note_poll(at_s, conditions, 1)
        timeline.note_cluster(at_s, nodes, None)
    return timeline


def rows_at(*times_s: float, command: str = "kill") -> list[EventResult]:
    events = [EventResult(EventWindow(command, at_s, at_s, at_s + 1, done_s=at_s)) for at_s in times_s]
    return [EventResult(EventWindow("quiet", 100, 100, 101)), *events]


def height(image: str) -> int:
    return int(ElementTree.fromstring(image).attrib["viewBox"].split()[-1])


@pytest.mark.parametrize(
    ("condition", "lane", "label", "colour"),
    [
        (Condition.of("n1", LEADS), "n1", "leads", GREEN),
        (Condition.of("n1", "killed"), "n1", "killed", RED),
        (Condition.of("n1", JOINS), "n1", "joins", GREY),
        (Condition("n1 stopping"), "n1", "stopping", RED),
        (Condition("n1's disk is full"), "n1", "disk is full", PURPLE),
        (Condition("n1 runs 10% of the time"), "n1", "runs 10% of the time", PURPLE),
        (Condition("a:1: lag"), "a:1", "lag", PURPLE),
        (Condition("cut: n1 ↮ n2"), "cluster", "cut: n1 ↮ n2", RED),
        (Condition("no leader"), "cluster", "no leader", RED),
        (Condition.of("n7", JOINS), "cluster", "n7 joins", GREY),
    ],
)
def test_each_node_state_is_drawn_in_the_expected_chart_row_with_its_label_and_colour(
    condition: Condition, lane: str, label: str, colour: str
) -> None:
    found = lanes.of_timeline(timeline_of(["n1", "a:1"], condition))
    assert [(each.name, bar.label, bar.colour) for each in found for bar in each.bars] == [(lane, label, colour)]


def test_removed_and_healthy_nodes_share_one_chart_row_if_there_are_too_many_nodes() -> None:
    names = [f"n{number}" for number in range(1, 13)]
    timeline = Timeline()
    timeline.note_poll(100, [Condition.of("n12", LEADS), Condition.of("n1", "killed")], 1)
    timeline.note_cluster(100, names, None)
    timeline.note_poll(101, [Condition.of("n12", LEADS)], 1)
    timeline.note_cluster(101, names[1:], None)
    found = lanes.of_timeline(timeline, nodes_max=4)
    assert [lane.name for lane in found] == ["n2", "n3", "n12", "9 others"]
    assert [bar.label for bar in found[-1].bars] == ["n1 killed"]
    assert [lane.name for lane in lanes.of_timeline(timeline, nodes_max=12)] == names


def test_a_node_counts_as_a_member_until_a_successful_poll_no_longer_lists_it() -> None:
    timeline = Timeline()
    for at_s, nodes in enumerate(["ab", "", "ab", "a", "ab"]):
        timeline.note_cluster(at_s, nodes, None)
    periods = [(each.node, each.from_s, each.to_s) for each in timeline.memberships]
    assert periods == [("a", 0, 4), ("b", 0, 2), ("b", 4, 4)]


@pytest.mark.parametrize(
    ("periods", "expected"),
    [
        ([(100, 150)], [(100, "a long label")]),
        ([(100, 104)], [(100, "a lon…")]),
        ([(100, 101)], []),
        ([(100, 150), (100, 120)], [(120, "a long label"), (100, "a long label")]),
        ([(100, 150), (140, 141), (170, 171)], [(100, "a long label")]),
        ([(110, 130), (109, 129)], [(109, "a long label")]),
    ],
)
def test_a_label_lies_in_the_visible_part_of_its_bar(periods, expected) -> None:
    bars = [lanes.Bar(Span(Condition(""), *period), "a long label", RED) for period in periods]
    assert list(lanes.labels_of(AXIS, bars)) == [(AXIS.x(at_s) + 3, label) for at_s, label in expected]


@pytest.mark.parametrize(
    ("times_s", "labels"),
    [
        ((110, 120), ["1", "2"]),
        ((120, 0, 110), ["3", "1"]),
        ((110, 110.5, 150), ["1,2", "3"]),
        ((110, 110.1, 110.2, 110.3), ["1-4"]),
        ((110, 150, 110.1), ["1,3", "2"]),
        ((110, 150, 110.1, 110.2, 110.3), ["4 events", "2"]),
    ],
)
def test_events_that_are_close_in_time_share_one_chart_mark(times_s: tuple[float, ...], labels: list[str]) -> None:
    assert [mark.label for mark in marks.placed(AXIS, marks.events_of(rows_at(*times_s)))] == labels


@pytest.mark.parametrize("count", [30, 100, 2_000])
def test_chart_marks_cover_each_event_once_and_do_not_overlap(count: int) -> None:
    placed = marks.placed(AXIS, marks.events_of(rows_at(*(100 + 100 * n / count for n in range(count)))))
    assert [event.number for mark in placed for event in mark.events] == list(range(1, count + 1))
    edges = [0, *(edge for mark in placed for edge in (mark.left, mark.right)), WIDTH]
    assert all(left <= right for left, right in pairwise(edges))
    assert len(placed) > 5, "merging must not spread over the whole row"


def test_the_chart_height_is_independent_of_events_and_stops_growing_at_nine_nodes() -> None:
    def drawn(nodes: int, events: int) -> str:
        timeline = timeline_of([f"n{number}" for number in range(nodes)], Condition("no leader"))
        timeline.spans += [Span(Condition(f"cut {n}"), 101 + n, 102 + n) for n in range(events)]
        timeline.spans += [Span(Condition.of(f"n{n % nodes}", "killed"), 101 + n, 102 + n) for n in range(events)]
        return chart.svg(timeline, rows_at(*range(101, 101 + events)))

    assert height(drawn(5, 1)) < height(drawn(9, 1)) == height(drawn(9, 30)) == height(drawn(30, 30))


def test_the_latency_axis_is_labelled_in_seconds_for_long_latencies() -> None:
    timeline = timeline_of(["n1"])
    timeline.request(110, 2, failed=False)
    timeline.request(120, 2_000, failed=False)
    assert re.findall('"end">([^<]* m?s)<', chart.svg(timeline)) == ["1 ms", "100 ms", "10 s"]


@pytest.mark.parametrize(
    ("health", "colour"),
    [(Health.HEALTHY, GREEN), (Health.DEGRADED, page.AMBER), (Health.NO_QUORUM, RED), (Health.DOWN, RED), (None, GREY)],
)
def test_the_colour_of_the_headline_follows_the_cluster_health(health: Health | None, colour: str) -> None:
    assert f'"--tone:{colour}"' in page.headline(Headline("WORD · facts", health))


def test_markup_in_node_names_and_commands_is_escaped() -> None:
    odd = '"><i>'
    timeline = timeline_of([odd], Condition.of(odd, odd), Condition(odd))
    markup = page.headline(Headline(f"{odd} · {odd}")) + page.section(
        timeline, rows_at(110, command=odd), conditions=odd
    )
    assert "<i>" not in markup
    assert odd in [each.text for each in ElementTree.fromstring(chart.svg(timeline)).findall(".//{*}text")]


def test_usage_charts_and_explanations_are_collapsed_but_skipped_events_are_visible() -> None:
    rows = [*rows_at(110), EventResult(EventWindow("add", left_out="no such command"))]
    markup = page.section(timeline_of(["n1"]), rows)
    visible = re.sub("<details.*?</details>", "", markup)
    assert [words in markup for words in (">Users<", "Stall: ")] == [True, True]
    assert [words in visible for words in (">Users<", "Stall: ", "is left out")] == [False, False, True]


def refreshing_page(folder: Path, section: str) -> str:
    """Return the URL of a live page that gets this section, with another element ``reply…`` at each refresh."""
    reply = json.dumps(section) + " + `<p id=reply${++replies}></p>`"
    server = f"let replies = 0; fetch = async () => new Response({reply});"
    path = folder / "page.html"
    head = page.with_section("<body></body>", '<div id="dkv"></div>', "locust.css")
    path.write_text(f'<meta charset="utf-8">{head}<script>{server}</script>', "utf-8")
    return path.as_uri()


@pytest.mark.slow
@pytest.mark.skipif(program() is None, reason="no Chromium is installed")
def test_an_expanded_section_and_the_keyboards_focus_outlast_a_refresh(tmp_path: Path) -> None:
    rows = rows_at(110)
    url = refreshing_page(tmp_path, page.worst_event(rows) + page.section(timeline_of(["n1"]), rows))

    async def opened() -> list[str]:
        async with browser(program() or "") as tab:
            await tab.open(1024, 768)
            await tab.visit(url, "document.querySelector('#dkv-usage')")
            await tab.evaluate("document.querySelector('#dkv-usage summary').click()")
            for selector in ("#dkv-usage summary", ".worst a"):
                element = f"document.querySelector('{selector}')"
                shown = await tab.evaluate(f"{element}.focus(), document.querySelector('[id^=reply]').id")
                await tab.until(f"!document.getElementById('{shown}')")
                assert await tab.evaluate(f"document.activeElement === {element}"), selector
            return await tab.evaluate("[...document.querySelectorAll('details[open]')].map(each => each.id)")

    assert asyncio.run(opened()) == ["dkv-usage"]


@pytest.mark.slow
@pytest.mark.skipif(program() is None, reason="no Chromium is installed")
def test_a_refusal_and_all_warnings_are_shown_whole_and_do_not_shrink_a_fleets_chart(tmp_path: Path) -> None:
    timeline = timeline_of(["n1", "n2", "n3", "n4", "n5"])
    for name in ("flag", "deploy"):
        timeline.by_name.succeeded(110, (name, fleet_rows.METHOD), 5)
    section = page.section(timeline, rows_at(110))
    assert chart.BY_NAME in section
    warnings = page.banner("Warning", ["a long warning " * 12] * 4, page.AMBER)
    title_only = page.banner("PASSED", [], page.GREEN)
    url = refreshing_page(tmp_path, page.refusal("a long reason " * 40, warnings + title_only + section))
    measure = """(() => {
      const hidden = [...document.querySelectorAll('.banner')].map(each => each.scrollHeight - each.clientHeight);
      const scale = document.querySelector('#dkv-timeline svg').getScreenCTM().a;
      return [hidden, scale];
    })()"""

    async def measured() -> list:
        async with browser(program() or "") as tab:
            await tab.open(1024, 768)
            await tab.visit(url, "document.querySelector('#dkv-timeline')")
            return await tab.evaluate(measure)

    hidden, scale = asyncio.run(measured())
    assert hidden == [0, 0, 0]
    assert scale * WIDTH > 950, "the chart is as wide as the page"


@pytest.mark.slow
@pytest.mark.skipif(program() is None, reason="no Chromium is installed")
def test_the_page_is_marked_out_of_date_while_locust_does_not_answer(tmp_path: Path) -> None:
    headline = json.dumps(page.headline(Headline("HEALTHY · 3 nodes", Health.HEALTHY)))
    server = f"var answers = true; fetch = async () => answers ? new Response({headline}) : Promise.reject();"
    path = tmp_path / "page.html"
    head = page.with_section("<body></body>", '<div id="dkv"></div>', "locust.css")
    path.write_text(f'<meta charset="utf-8">{head}<script>{server}</script>', "utf-8")
    colours = "getComputedStyle(document.querySelector('#dkv > .dkv')).filter"

    async def filters() -> list[str]:
        async with browser(program() or "") as tab:
            await tab.open(1024, 768)
            await tab.visit(path.as_uri(), "document.querySelector('.headline')")
            await tab.evaluate("answers = false")
            await tab.until("document.body.innerText.includes('Out of date')")
            outdated = await tab.evaluate(f"answers = true, {colours}")
            await tab.until("!document.body.innerText.includes('Out of date')")
            return [outdated, await tab.evaluate(colours)]

    assert asyncio.run(filters()) == ["grayscale(1)", "none"]
