"""The throughput and p99 over time, while processes begin, end and stop answering."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

import pytest
from dkv_harness.live.meters import ROUND_S, Meters, read
from dkv_harness.live.polls import KEPT_S, Poll
from dkv_harness.live.throughput import Load, Step, Throughput
from dkv_harness.survey.survey import Member, State, Survey

from tests.harness.live.polls import status

KEY = "/v1/kv/{key}"
Nodes = Mapping[str, int | State | None]
"""For each node: the requests that it has served, or its state if it does not run, or None if it does not answer.

A name such as ``n2'`` is the restarted n2, and ``n1*`` is the leader.
"""


def polled(at_s: float, nodes: Nodes, earlier: Mapping[str, Meters]) -> Poll:
    members = []
    meters = {}
    for label, value in nodes.items():
        name = label[:2]
        state = value if isinstance(value, State) else State.RUNNING
        pid = None if state is State.KILLED else label.count("'")
        members.append(Member(name, "", state, pid, status=status(name, name) if "*" in label else None))
        if isinstance(value, int):
            meters[name] = Meters(at_s, {(KEY, "PUT", "200"): value})
        elif value is None and name in earlier:
            meters[name] = earlier[name]
    return Poll(at_s, Survey(tuple(members)), meters=meters)


def steps_of(rounds: Sequence[Nodes]) -> tuple[Step, ...]:
    throughput = Throughput()
    meters: Mapping[str, Meters] = {}
    for number, nodes in enumerate(rounds):
        poll = polled(100 + number * ROUND_S, nodes, meters)
        meters = poll.meters
        for later_s in (0.0, 0.5, 1.0, 1.5):
            throughput.see(replace(poll, at_s=poll.at_s + later_s))
    return throughput.steps


KILLED = State.KILLED
PAUSED = State.PAUSED
CASES: dict[str, tuple[list[Nodes], list[int | None]]] = {
    "earlier requests": ([{"n1": 9000}, {"n1": 9200}], [100]),
    "join": ([{"n1": 0}, {"n1": 200, "n2": None}, {"n1": 300, "n2": 100}], [100, 100]),
    "idle node leaves": ([{"n1": 0, "n2": 7}, {"n1": 200, "n2": 7}, {"n1": 400}], [100, 100]),
    "idle node restarts": ([{"n1": 0, "n2": 7}, {"n1": 200, "n2": 7}, {"n1": 380, "n2'": 20}], [100, 100]),
    "requests move": ([{"n1": 0, "n2": 0}, {"n1": 150, "n2": 50}, {"n1": 150, "n2": 250}], [100, 100]),
    "serving node restarts": ([{"n1": 0}, {"n1": 200}, {"n1'": 20}, {"n1'": 220}], [100, None, 100]),
    "new leader ends": ([{"n1": 0, "n2*": 0}, {"n1": 0, "n2": KILLED}], [None]),
    "no quorum": ([{"n1": 0}, {"n1": 200}, {"n1": 200}], [100, 0]),
    "all killed": ([{"n1": 0}, {"n1": 200}, {"n1": KILLED}, {"n1": KILLED}], [100, None, 0]),
    "pause": (
        [{"n1": 0}, {"n1": 200}, {"n1": PAUSED}, {"n1": PAUSED}, {"n1": 500}, {"n1": 700}],
        [100, None, 0, None, 100],
    ),
    "serving node is silent": (
        [{"n1": count, "n2": 0} for count in (0, 200, None, None, 800, 1000)],
        [100, None, None, None, 100],
    ),
    "old node answers late": ([{"n1": 0, "n2": None}, {"n1": 200, "n2": 9000}], [100]),
    "no node answers": ([{"n1": None}, {"n1": None}], [None]),
}


@pytest.mark.parametrize("case", CASES)
def test_throughput_is_computed_for_each_interval_between_two_polls(case: str) -> None:
    rounds, served_per_s = CASES[case]
    assert [step.load and step.load.served_per_s for step in steps_of(rounds)] == served_per_s


@pytest.mark.parametrize("state", [KILLED, PAUSED])
def test_the_last_counter_reading_of_a_failed_node_is_included_in_the_throughput(state: State) -> None:
    throughput = Throughput()
    for at_s, value in ((101, 0), (102, 100), (103, state), (105, state), (107, state)):
        throughput.see(polled(at_s, {"n1": value, "n2": 0}, {}))
    assert [step.load and step.load.served_per_s for step in throughput.steps] == [100, None, 0]


def test_throughput_steps_older_than_the_retention_time_are_dropped() -> None:
    steps = steps_of([{"n1": number} for number in range(500)])
    assert steps[-1].until_s - steps[0].since_s == KEPT_S


def test_replies_are_counted_as_served_or_failed_by_route_and_status_code() -> None:
    replies = {(KEY, "200"): 100, (KEY, "404"): 20, (KEY, "307"): 50, ("/", "503"): 6, ("/", "429"): 2}
    replies |= {("/join", "200"): 1, ("/v1/watch", "200"): 1, ("/", "400"): 1}
    lines = [
        f'dkv_http_requests_total{{code="{code}",method="GET",route="{route}"}} {count}'
        for (route, code), count in replies.items()
    ]
    lines += [
        "dkv_http_bundled_writes_total 40",
        'dkv_raft_commit_duration_seconds_bucket{le="+Inf"} 30',
        f'dkv_http_request_duration_seconds_bucket{{le="0.001",route="{KEY}"}} 100',
        f'dkv_http_request_duration_seconds_bucket{{le="{math.inf}",route="{KEY}"}} 100',
        f'dkv_http_request_duration_seconds_bucket{{le="{math.inf}",route="/join"}} 50',
    ]
    throughput = Throughput()
    for at_s, text in ((101, ""), (103, "\n".join(lines))):
        throughput.see(replace(polled(at_s, {"n1": 0}, {}), meters={"n1": read(text, at_s)}))
    assert throughput.steps == (Step(101, 103, Load(40, 4, 15, 0.00099)),)
