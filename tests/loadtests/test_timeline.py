"""Load and faults second by second, and their chart."""

from collections import Counter
from xml.etree import ElementTree

from dkv_harness.bench.load.chart import LEFT, RIGHT, with_timeline
from dkv_harness.bench.load.timeline import Condition, Second, Span, Timeline

KILLED = Condition("<n1> killed")
REPORT = "<body><script>'</body>'</script></body>"


def with_faults_at(*seconds: int) -> Timeline:
    timeline = Timeline()
    for at_s in range(100, 110):
        timeline.looked(at_s, [KILLED] * (at_s in seconds), 5)
        timeline.request(at_s + 0.5, 2.0, failed=at_s in seconds)
    return timeline


def test_a_fault_lasts_until_it_is_seen_to_be_over_and_may_come_again() -> None:
    assert with_faults_at(101, 102, 108, 109).spans == [Span(KILLED, 101, 103), Span(KILLED, 108, 109)]


def test_the_seconds_of_workers_are_added_once() -> None:
    master, one, other = Timeline(), with_faults_at(), with_faults_at(101)
    for worker in (one, other, one):
        master.add(worker.take())
    assert (master.during([100]), master.during([101])) == (
        Second(0, Counter({2008: 2})),
        Second(1, Counter({2008: 1})),
    )


def test_a_fault_is_drawn_where_its_failures_are() -> None:
    page = with_timeline(REPORT, with_faults_at(105))
    svg = ElementTree.fromstring(page[page.index("<svg") : page.index("</section>")])
    (bar,) = svg.findall("{*}rect")
    assert (float(bar.get("x")), bar.findtext("{*}title")) == ((LEFT + RIGHT) / 2, "<n1> killed: 5.0 to 6.0 s")
    steps = svg.find(f"{{*}}path[@stroke='{bar.get('fill')}']").get("d")[1:].split("L")
    points = [tuple(map(float, step.partition("H")[0].split())) for step in steps]
    assert min(points, key=lambda point: point[1])[0] == float(bar.get("x"))


def test_the_chart_is_added_once_at_the_end_and_only_after_a_run() -> None:
    page = with_timeline(REPORT, with_faults_at())
    assert page.startswith(REPORT.removesuffix("</body>") + "<section")
    assert with_timeline(page, with_faults_at()) == page
    assert with_timeline(REPORT, Timeline()) == REPORT
