"""Load and faults second by second, and their chart."""

from collections import Counter
from xml.etree import ElementTree

import pytest
from dkv_harness.load.counters.timeline import Condition, Second, Span, Timeline, Usage
from dkv_harness.load.pages.chart import LEFT, RIGHT
from dkv_harness.load.pages.page import section, with_section

KILLED = Condition("<n1> killed")
REPORT = "<body><script>'</body>'</script></body>"


def with_timeline(report: str, timeline: Timeline) -> str:
    return with_section(report, section(timeline, ()))


def with_faults_at(*seconds: int) -> Timeline:
    timeline = Timeline()
    for at_s in range(100, 110):
        timeline.note_poll(at_s, [KILLED] * (at_s in seconds), 5)
        timeline.request(at_s + 0.5, 2.0, failed=at_s in seconds)
    return timeline


def test_a_fault_that_disappears_and_returns_is_recorded_as_two_periods() -> None:
    assert with_faults_at(101, 102, 108, 109).spans == [Span(KILLED, 101, 103), Span(KILLED, 108, 109)]


def test_the_per_second_counts_of_each_worker_are_added_to_the_master_only_once() -> None:
    master, one, other = Timeline(), with_faults_at(), with_faults_at(101)
    for worker in (one, other, one):
        master.add(worker.take())
    assert (master.during([100]), master.during([101])) == (
        Second(0, Counter({2008: 2})),
        Second(1, Counter({2008: 1})),
    )


def test_the_bar_of_a_fault_is_drawn_at_the_same_time_position_as_its_failures() -> None:
    page = with_timeline(REPORT, with_faults_at(105))
    svg = ElementTree.fromstring(page[page.index("<svg") : page.index("</div></section>")])
    (bar,) = svg.findall("{*}rect")
    assert (float(bar.get("x")), bar.findtext("{*}title")) == ((LEFT + RIGHT) / 2, "<n1> killed: 5.0 to 6.0 s")
    steps = svg.find(f"{{*}}path[@stroke='{bar.get('fill')}']").get("d")[1:].split("L")
    points = [tuple(map(float, step.partition("H")[0].split())) for step in steps]
    assert min(points, key=lambda point: point[1])[0] == float(bar.get("x"))


def test_the_chart_is_appended_to_the_report_once_and_only_if_the_timeline_has_data() -> None:
    page = with_timeline(REPORT, with_faults_at())
    assert page.startswith(REPORT.removesuffix("</body>") + "<style>")
    assert with_timeline(page, with_faults_at()) == page
    assert with_timeline(REPORT, Timeline()) == REPORT


def test_the_timeline_records_voter_changes_but_ignores_polls_during_an_election() -> None:
    timeline = Timeline()
    for at_s, voters in enumerate([None, "ab", None, "ab", "abc", "bc"]):
        timeline.note_poll(at_s, [], 1, voters)
    assert [(span.condition.label, span.when(0)) for span in timeline.spans] == [
        ("c joins", "4.0 s"),
        ("a leaves", "5.0 s"),
    ]


def test_cpu_usage_has_a_gap_where_a_node_restarted() -> None:
    timeline = Timeline()
    for at_s, cpu_s in ((0, 5.0), (1, 5.5), (2, 0.25), (4, 0.75)):
        timeline.used(at_s, {"n1": Usage(cpu_s, 7)})
    assert timeline.cores == {"n1": {0: 0.5, 2: 0.25, 3: 0.25}}


def test_per_second_percentiles_are_accurate_to_one_per_cent() -> None:
    timeline = Timeline()
    for took_ms in range(1, 1_001):
        timeline.request(7.5, took_ms, failed=False)
    assert [timeline.during([7]).percentile_ms(at) for at in (50, 99, 100)] == pytest.approx(
        [500, 990, 1_000], rel=0.01
    )
    assert timeline.during([8]).percentile_ms(50) is None


def test_the_chart_of_a_long_run_is_no_larger_than_that_of_ten_minutes() -> None:
    sizes = []
    for seconds in (600, 6_000):
        timeline = Timeline()
        timeline.note_poll(0, [], 1)
        timeline.note_poll(seconds - 1, [], 1)
        sizes.append(len(with_timeline(REPORT, timeline)))
    assert sizes[1] < 1.1 * sizes[0]
