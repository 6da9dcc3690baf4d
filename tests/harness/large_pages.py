"""A load test and a live page with 25 nodes, for the tests of layouts."""

from dataclasses import replace

from dkv_harness.cluster.access.links import Broken, around, between
from dkv_harness.live.timeline import Timeline as Watched
from dkv_harness.load.counters.timeline import Condition, Span, Usage
from dkv_harness.load.pages import results
from dkv_harness.results.event_costs import costs
from dkv_harness.results.event_result import EventWindow
from dkv_harness.results.request_log import Request
from dkv_harness.survey.survey import State

from tests.harness.live.polls import page_of, poll, status
from tests.loadtests.pages.outcomes import outcome

NODES = tuple(f"n{number}" for number in range(1, 26))
ODD_FROM_EVEN = between([NODES[::2], NODES[1::2]])


def large_load() -> results.Outcome:
    made = outcome(2)
    for at_s in range(113, 130):
        made.timeline.note_poll(at_s, [Condition.of("n1", "leads")], 5)
        made.timeline.used(at_s, {name: Usage(at_s * n / 99, n * 2**20) for n, name in enumerate(NODES, 1)})
    made.timeline.spans += [Span(Condition.of(name, "stopped"), n, n + 0.5) for n, name in enumerate(NODES, 103)]
    made.timeline.spans += [Span(Condition(Broken(ODD_FROM_EVEN).sentences()[0]), 128, 129)]
    requests = [Request(100 + n / 10, 0.7 if n == 41 else 0.002, n % 2 == 1, "BUSY" * (n == 75)) for n in range(90)]
    windows = [EventWindow("quiet", 100, 100, 103), EventWindow("kill n1", 103, 103, 106)]
    windows.append(EventWindow("roll all", 106, 106, 109, nodes=NODES))
    return replace(made, verdict=replace(made.verdict, costs=costs(requests, windows)))


def large_live_page() -> str:
    watched = Watched()
    for at_s in range(100, 110):
        leader, term, ended = ("n1", 7, {}) if at_s < 105 else ("n13", 8, {"n1": State.KILLED})
        told = {name: status(name, leader, term, voters=NODES) for name in NODES if name not in ended}
        dashboard = watched.see(poll(at_s, names=NODES, statuses=told, ended=ended, cuts=around(["n7"], NODES)))
    return page_of(dashboard)
