"""Means of counters over any period, and the reading of the counters."""

import subprocess
import sys
from types import SimpleNamespace

import psutil
import pytest
from dkv_harness.load.cluster import usage
from dkv_harness.load.counters.resources import POINTS_MAX, Quantity, Reading, Resources

from dkv.runtime.metrics import Metrics


def fsyncs(*readings):
    resources = Resources()
    for at_s, total_s, count in readings:
        resources.note(at_s, [Reading(Quantity.FSYNC, total_s, count)])
    return lambda from_s, to_s: resources.mean(Quantity.FSYNC, from_s, to_s)


@pytest.mark.parametrize(
    ("from_s", "to_s", "mean"), [(0, 2, 1), (2, 4, 5), (1, 3, 4), (-9, 9, 4), (4, 9, None), (-9, 0, None)]
)
def test_the_mean_over_several_intervals_is_weighted_by_their_sample_counts(from_s, to_s, mean):
    assert fsyncs((0, 100, 7), (2, 110, 17), (4, 260, 47))(from_s, to_s) == mean


def test_an_interval_in_which_the_counters_restarted_has_no_mean():
    mean = fsyncs((0, 50, 50), (1, 60, 60), (2, 3, 1), (3, 33, 11))
    assert (mean(1, 2), mean(0, 3)) == (None, 2)


def test_the_overall_mean_stays_correct_when_a_long_test_exceeds_the_limit_of_data_points():
    end_s = 3 * POINTS_MAX
    assert fsyncs(*((at_s, at_s**2, at_s) for at_s in range(end_s + 1)))(0, end_s) == end_s


def test_fsync_commit_lag_and_round_trip_times_are_read_from_a_nodes_metrics():
    metrics = Metrics("0")
    resources = Resources()
    for at_s in (0, 1):
        metrics.fsync_duration.observe(0.006)
        metrics.commit_duration.observe(0.009)
        metrics.eventloop_lag.observe(0.00002)
        for peer, time_s in {"n2": 0.001, "n3": 0.002, "n4": 0.1, "n5": 0.2}.items():
            metrics.peer_round_trip(peer).observe(time_s)
        resources.note(at_s, usage.in_metrics("n1", metrics.expose("")[0]).readings)
    node = resources.of_node("n1", 0, 1)
    assert (node.fsync_ms, node.commit_ms, node.loop_lag_ms) == (6, 9, 0.02)
    assert node.fsyncs_per_s == resources.of_node("n1", -5, 5).fsyncs_per_s == 1
    assert node.round_trip_ms == 2, "a majority of five needs the two nearest peers"


@pytest.mark.parametrize("body", [b"", b'{"error":"FORBIDDEN"}', b"\xff\nprocess_cpu_seconds_total NaN\n"])
def test_a_body_that_is_not_dkv_metrics_gives_no_usage_readings(body):
    assert usage.in_metrics("n1", body) == usage.Used()


def test_the_cpu_time_of_a_child_process_is_not_attributed_to_other_programs(monkeypatch):
    def others_s():
        core = SimpleNamespace(user=0, nice=0, system=0)
        monkeypatch.setattr(psutil, "cpu_times", lambda percpu: [core])
        return usage.Machine(None, knows_all=True).read().readings[0].total_s

    script = "import time\nwhile time.process_time() < 0.3: pass\nprint(flush=True); input()"
    before_s = others_s()
    with subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        running_s = others_s()
        child.communicate(b"\n")
    assert before_s - running_s > 0.25
    assert before_s - others_s() > 0.25


def test_cpu_time_of_nodes_does_not_count_as_other_programs_after_their_supervisor_exits(monkeypatch):
    machine = usage.Machine(object(), knows_all=True)
    resources = Resources()
    for now_s, supervisor, busy_s, own_s in [(1, -1, 50, 50), (2, -1, 51, 51), (3, -2, 52, 1), (4, -2, 53, 2)]:
        monkeypatch.setattr(usage, "ask", lambda *_, pid=supervisor: {"pid": pid, "nodes": []})
        monkeypatch.setattr(usage.linux, "allowed_processors", lambda _: {0})
        monkeypatch.setattr(usage, "_busy_s", lambda _, busy_s=busy_s: busy_s)
        monkeypatch.setattr(machine, "_with_descendants", lambda _, own_s=own_s: {own_s})
        monkeypatch.setattr(machine, "_cpu_with_ended_children_s", float)
        resources.note(now_s, machine.read().readings)
    assert resources.mean(Quantity.OTHER_PROGRAMS, 1, 4) == 0
