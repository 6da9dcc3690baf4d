"""The events' table of clusters that are formulas, and what can be required of it."""

from __future__ import annotations

import json
import math
from collections.abc import Callable

import pytest
from dkv_harness.experiment.event_list import Event
from dkv_harness.load.flags import Plan
from dkv_harness.load.requirement import parse_requirement
from dkv_harness.load.verdict import Verdict
from dkv_harness.load.window import Window
from dkv_harness.measures.event_costs import Cost, EventWindow, Request, RequestLog, costs, lines

USUAL = (0.002, "")
Write = Callable[[float], tuple[float, str]]
"""When a write begins → how long it takes, and the code of its failure."""


def rows(write: Write, *more: EventWindow) -> list[Cost]:
    """100 writes and 100 reads a second, as a worker reports them. The event comes at 5 s."""
    worker, master = RequestLog(), RequestLog()
    for step in range(1_000):
        took_s, code = write(step / 100)
        worker.note(step / 100, took_s, True, code)
        worker.note(step / 100, USUAL[0], False, "")
    master.add(json.loads(json.dumps(worker.take())))
    return costs(master.requests(), [EventWindow("quiet", 0, 0, 4), EventWindow("kill leader", 4, 5, 9), *more])


def waits(at_s: float) -> tuple[float, str]:
    return (6.2 - at_s, "") if 5 <= at_s < 6.2 else USUAL


def refuses(at_s: float) -> tuple[float, str]:
    return (0.001, "NO_LEADER") if 5 <= at_s < 6.2 else USUAL


@pytest.mark.parametrize(("write", "failures"), [(waits, {}), (refuses, {"NO_LEADER": 120})])
def test_a_stall_of_known_length_is_the_same_whether_writes_wait_or_fail(write: Write, failures: dict) -> None:
    quiet, event = rows(write)
    assert (quiet.stall_ms, quiet.slow_per_cent, quiet.p99_ms, quiet.rate_per_s) == (2, 0, 2, 200)
    assert (event.write_stall_ms, event.recovery_ms) == pytest.approx((1_200, 1_200), abs=15)
    assert event.slow_per_cent == pytest.approx(12, abs=0.6)
    assert (event.read_stall_ms, event.failures, event.rate_per_s) == (2, failures, 200 - sum(failures.values()) / 5)


@pytest.mark.parametrize(
    ("after", "stall_ms", "recovery_ms"),
    [(USUAL, 2, 0), ((0.03, ""), 30, math.inf), ((0.001, "BUSY"), math.inf, math.inf)],
)
def test_what_lasts(after: tuple[float, str], stall_ms: float, recovery_ms: float) -> None:
    event = rows(lambda at_s: after if at_s >= 5 else USUAL)[1]
    assert (event.stall_ms, event.recovery_ms) == (stall_ms, recovery_ms)
    assert ("never" in list(lines([event]))[2]) is math.isinf(recovery_ms)


def verdict(required: str, table: list[Cost]) -> Verdict:
    return Verdict(Plan(terms=parse_requirement(required), events=(Event("add"),)), Window(0), costs=table)


@pytest.mark.parametrize(
    ("held", "missed"),
    [
        ("stall<1.3s", "stall<1s"),
        ("2.stall<5ms", "1.write-stall<1s"),
        ("read-stall<5ms", "recovery<1s"),
        ("slow<13%", "slow<11%"),
        ("2.failures=0", "events.failures<10%"),
        ("events.rate>170", "events.rate>180"),
        ("events.p99<3ms", "1.p99<1ms"),
    ],
)
def test_a_requirement_of_each_event_or_of_one(held: str, missed: str) -> None:
    table = rows(refuses, EventWindow("start all", 9, 9, 10))
    assert [verdict(text, table).exit_code(is_broken=False) for text in (held, missed)] == [0, 1]


def test_the_worst_event_is_named() -> None:
    assert verdict("stall<1s", rows(waits)).lines("", ())[-1] == "requirement MISSED: stall<1s (was 1.20s in event 1)"


@pytest.mark.parametrize("window", [EventWindow("add", 9, 9), EventWindow("add", 9, 9, 10, "no room")])
def test_an_event_that_did_not_happen_fails_the_run(window: EventWindow) -> None:
    found = verdict("1.stall<9s", rows(waits, window))
    assert found.exit_code(is_broken=False) == 1
    assert any(line.startswith("event 2 MISSED: ") for line in found.lines("", ()))


def test_a_kind_of_request_that_was_not_made_has_no_stall() -> None:
    (row,) = costs([Request(1, 0.002, False, "")], [EventWindow("quiet", 0, 0, 4)])
    assert (row.write_stall_ms, row.read_stall_ms) == (None, 2)
