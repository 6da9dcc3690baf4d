"""The times of an open loop, and what a window says of the generator that had to keep them."""

import json

import pytest
from dkv_harness.generators.schedule import Schedule
from dkv_harness.load.counters.window import Window
from dkv_harness.load.options.flags import Plan

from tests.loadtests.ledgers import verdict_of


def test_requests_keep_their_scheduled_send_times_even_if_the_sender_is_late() -> None:
    schedule = Schedule(4, 10)
    assert (schedule.overdue(9.9), schedule.take(9.9)) == (0, None)
    assert schedule.overdue(10.6) == 3
    assert [schedule.take(10.6) for _ in range(4)] == [10, 10.25, 10.5, None]
    assert (schedule.overdue(10.6), schedule.overdue(11.6)) == (0, 4)


@pytest.mark.parametrize(
    ("cpu_s", "late_s", "counts", "warning"),
    [
        (0.5, 0.0002, {}, 0),
        (0.5, 0.005, {}, "fell behind schedule"),
        (0.9, 0.005, {}, "was too busy"),
        (0.5, 0.0002, {"queued": 7, "unsent": 3}, "7 requests waited"),
        (0.5, 0.0002, {"unsent": 3}, "3 requests were never sent"),
    ],
)
def test_the_master_warns_if_any_worker_is_overloaded(
    cpu_s: float, late_s: float, counts: dict, warning: str | None
) -> None:
    master, worker = Window(0), Window(0)
    master.ended_s, master.cpu_s["other"], worker.cpu_s["this"] = 1, 0.5, cpu_s
    worker.sent(late_s)
    worker.counts.update(counts)
    master.add(json.loads(json.dumps(worker.encode())))
    warnings = [caveat.text for caveat in master.generator_warnings()]
    assert [warning in line for line in warnings] == ([True] if warning else [])


def test_a_change_of_the_rate_keeps_the_overdue_requests() -> None:
    schedule = Schedule(4, 10)
    assert (schedule.take(10), schedule.suspend(10.6), schedule.overdue(99)) == (10, 10.5, 2)
    schedule.resume(2, 11)
    assert schedule.overdue(11.5) == 4
    assert [schedule.take(11.5) for _ in range(5)] == [10.25, 10.5, 11, 11.5, None]
    assert (schedule.suspend(11.6), schedule.take(99)) == (11.5, None)


@pytest.mark.parametrize(
    ("late_ms", "took_ms", "warns"),
    [((0.1, 10), (7, 44), False), ((0.1, 10), (2, 12), True), ((3, 4), (4, 90), True), ((0.3, 0.9), (0.4, 1), False)],
)
def test_a_late_load_generator_causes_a_warning_only_if_it_affects_a_latency_result(
    late_ms: tuple, took_ms: tuple, warns: bool
) -> None:
    window = Window(0)
    for is_tail in [False] * 90 + [True] * 10:
        window.sent(late_ms[is_tail] / 1e3)
        window.latencies.succeeded("kv:get", took_ms[is_tail] / 1e3)
    assert any("fell behind schedule" in caveat.text for caveat in window.generator_warnings()) is warns


@pytest.mark.parametrize(
    ("due", "sent", "queued", "code"),
    [(2_000, 2_000, 0, 0), (2_000, 1_900, 0, 0), (2_000, 500, 1_500, 0), (2_000, 1_899, 0, 1), (0, 0, 0, 1)],
)
def test_a_run_that_sent_too_few_of_its_scheduled_requests_fails(due: int, sent: int, queued: int, code: int) -> None:
    window = Window(0)
    window.ended_s, window.due, window.late_micros[1], window.counts["queued"] = 20, due, sent, queued
    verdict = verdict_of(Plan(100), window)
    assert verdict.exit_code == code
    assert verdict.conclusion()[0].startswith(f"load MISSED: only {sent:,} of the 2,000 ") is bool(code)


def test_the_results_report_how_many_reads_found_no_value() -> None:
    master, worker = Window(0), Window(0)
    worker.latencies.add({"counts": [("kv:get", "", [(100, 8)])], "failures": []})
    worker.empty["get"] = 2
    master.add(worker.encode())
    assert "2 of 8 gets (25.0%) found no value, and count as successes" in verdict_of(Plan(), master).figures("", ())
