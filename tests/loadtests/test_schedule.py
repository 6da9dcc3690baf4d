"""The times of an open loop, and what a window says of the generator that had to keep them."""

from __future__ import annotations

import json

import pytest
from dkv_harness.load.schedule import Schedule
from dkv_harness.load.window import Window


def test_a_late_caller_gets_the_times_that_were_intended() -> None:
    schedule = Schedule(4, 10)
    assert (schedule.overdue(9.9), schedule.take(9.9)) == (0, None)
    assert schedule.overdue(10.6) == 3
    assert [schedule.take(10.6) for _ in range(4)] == [10, 10.25, 10.5, None]
    assert (schedule.overdue(10.6), schedule.overdue(11.6)) == (0, 4)


@pytest.mark.parametrize(
    ("cpu_s", "late_s", "counts", "warning"),
    [
        (0.5, 0.0002, {}, None),
        (0.5, 0.005, {}, "was late"),
        (0.9, 0.005, {}, "was too busy"),
        (0.5, 0.0002, {"queued": 7, "unsent": 3}, "7 requests waited"),
        (0.5, 0.0002, {"unsent": 3}, "3 requests were never sent"),
    ],
)
def test_the_master_warns_of_any_worker(cpu_s: float, late_s: float, counts: dict, warning: str | None) -> None:
    master, worker = Window(0), Window(0)
    master.ended_s, master.cpu_s["other"], worker.cpu_s["this"] = 1, 0.5, cpu_s
    worker.sent(late_s)
    worker.counts.update(counts)
    master.add(json.loads(json.dumps(worker.encode())))
    warnings = [line for line in master.generator_lines() if line.startswith("WARNING")]
    assert [warning in line for line in warnings] == ([True] if warning else [])
