"""The CPU limiter's budget, and how its holds combine with a pause."""

import os
import signal
import sys

import pytest
from dkv_harness.cluster.processes.node_process import Child, Hold
from dkv_harness.cluster.supervision.cpu_limits import SAVED_S, TICK_S, Budget
from dkv_harness.runtime import linux

from tests.waiting import until


@pytest.mark.parametrize("share", [0.05, 0.15, 0.9])
@pytest.mark.parametrize("tick_s", [TICK_S, 8 * TICK_S], ids=["punctual checks", "late checks"])
def test_a_busy_process_gets_its_configured_cpu_share(share, tick_s):
    budget = Budget(0, 0)
    for number in range(1, round(100 / tick_s)):
        budget.update(share, number * tick_s, budget.cpu_s + (tick_s if budget.left_s >= 0 else 0))
    assert budget.cpu_s == pytest.approx(100 * share, rel=0.01)


def test_an_idle_process_accumulates_cpu_budget_for_only_a_short_burst():
    budget = Budget(0, 0)
    budget.update(0.2, 3600, 0)
    assert budget.left_s == 0.2 * SAVED_S


@pytest.mark.asyncio
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells of a second SIGSTOP")
async def test_a_throttled_process_resumes_only_when_all_cpu_limits_have_released_it(tmp_path):
    child = Child("n1", tmp_path / "log", tmp_path / "out", str(tmp_path), {})
    child.start(["sleep", "60"], lambda _: None)
    try:
        for reason in Hold:
            child.hold(reason)
        await until(lambda: linux.stop_state(child.pid).is_stopped)
        child.release(Hold.SLOW_CPU)
        assert (linux.stop_state(child.pid).is_stopped, child.is_paused) == (True, False)
        os.kill(child.pid, signal.SIGSTOP)
        assert child.is_paused
        child.release(Hold.CPU_LIMIT)
        assert not linux.stop_state(child.pid).is_stopped
    finally:
        child.signal(signal.SIGKILL)
        await until(lambda: child.reap() or not child.running)


@pytest.mark.parametrize(("left_s", "steady_s"), [(0.01, 0.01), (0, 0), (-0.01, 0.05)])
def test_the_next_cpu_check_is_scheduled_for_when_the_budget_runs_out_or_recovers(left_s, steady_s):
    assert Budget(0, 0, left_s).steady_s(0.2) == pytest.approx(steady_s)
