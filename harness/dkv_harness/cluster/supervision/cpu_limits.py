"""Limits each node to a fraction of one CPU core, by suspending its process whenever it has used too much.

If nodes share cores freely, the throughput depends only on their total CPU cost. With an equal limit for each node, the
busiest node determines the throughput, as it would if every node had its own machine.

The limiter uses SIGSTOP and SIGCONT, so it needs no privileges. It runs inside the supervisor. If the supervisor is
killed, the nodes die too, so none is left suspended. The limiter never resumes a node that the command ``pause`` has
stopped. It may undo a SIGSTOP from outside the testbed, if that coincides with one of its own signals.
"""

import asyncio
import math
import signal
import time
from dataclasses import dataclass

from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.processes.node_process import Child, Hold
from dkv_harness.runtime import linux

LIMITER = "signals"
"""The name under which runs record this way of limiting CPU use.

Latencies depend on the method, so runs with different limiters cannot be compared.
"""
TICK_S = 0.005
"""The minimum interval between two checks of CPU use. It is roughly how long a busy node runs at a stretch."""
SAVED_S = 0.1
"""The size of a node's CPU burst allowance: it can save up at most ``share * SAVED_S`` seconds of unused CPU time.

The value equals the default period of a container's CPU quota.
"""
POLL_S = 0.02
"""The interval at which a starting node's output is checked for its ``ready`` event.

The CPU limit is applied after that event, so a ready node may run without a limit for about this long.
"""


@dataclass(slots=True)
class Budget:
    """A token bucket of CPU time. ``cpu_s`` is the process's total CPU time at ``at_s``. No I/O.

    Overuse is carried over in full, so the mean CPU use stays exact even if a check comes late.
    """

    at_s: float
    cpu_s: float
    left_s: float = 0.0

    def update(self, share: float, now_s: float, cpu_s: float) -> None:
        earned_s = share * (now_s - self.at_s)
        spent_s = cpu_s - self.cpu_s
        self.left_s = min(share * SAVED_S, self.left_s + earned_s - spent_s)
        self.at_s = now_s
        self.cpu_s = cpu_s

    def steady_s(self, share: float) -> float:
        """Return the minimum time before the limiter may have to suspend or resume the process.

        If CPU budget is left, this is the time needed to use it up, assuming that the process uses at most one core. If
        the budget is overdrawn, it is the time needed to refill it to zero.
        """
        if self.left_s >= 0:
            return self.left_s
        return -self.left_s / share if share else math.inf


class CpuLimits:
    """Limits each node to the fraction ``share`` of a CPU core. A share of 0 means no limit.

    The limit applies only once a node is ready. A node needs about a second of CPU time to start, so with a small share
    its attempt to join the cluster would time out.
    """

    def __init__(self, run_dir: RunDir, share: float) -> None:
        self._run_dir = run_dir
        self._share = share
        self._waits: dict[Child, asyncio.Task[None]] = {}
        self._budgets: dict[Child, Budget] = {}
        self._timer: asyncio.TimerHandle | None = None

    def share_of(self, child: Child) -> float | None:
        """Return the limit that applies to a node now, if any."""
        return self._share if child in self._budgets else None

    def apply_when_ready(self, child: Child) -> None:
        """Limit the current process of ``child``, once it is ready."""
        self._release(child)
        if self._share:
            self._waits[child] = asyncio.create_task(self._apply(child))

    def change(self, share: float, children: list[Child]) -> None:
        """Change the CPU limit of all nodes to ``share`` of a core."""
        self._share = share
        for child in children:
            self.apply_when_ready(child)

    def forgive(self, child: Child) -> None:
        """Reset the CPU budget of a node that is being paused, cancelling any overuse.

        Otherwise the limiter could resume the node once the budget has recovered, and so end the pause.
        """
        if child in self._budgets and child.pid is not None:
            self._budgets[child] = Budget(time.monotonic(), linux.process_cpu_s(child.pid), self._share * SAVED_S)

    def _release(self, child: Child) -> None:
        if child in self._waits:
            self._waits.pop(child).cancel()
        if self._budgets.pop(child, None):
            _let_run(child)

    async def _apply(self, child: Child) -> None:
        while child.running and not self._run_dir.was_ready(child.name, child.out_start):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        if child.pid is not None:
            self._budgets[child] = Budget(time.monotonic(), linux.process_cpu_s(child.pid))
            if self._timer is None:
                self._tick()

    def _tick(self) -> None:
        """Check the CPU use of all nodes, and schedule the next check for when a node may next need stopping or
        resuming.
        """
        self._timer = None
        self._budgets = {child: budget for child, budget in self._budgets.items() if child.running}
        waits_s = [self._check(child, budget) for child, budget in self._budgets.items()]
        if waits_s:
            wait_s = max(TICK_S, min(SAVED_S, *waits_s))
            self._timer = asyncio.get_running_loop().call_later(wait_s, self._tick)

    def _check(self, child: Child, budget: Budget) -> float:
        assert child.pid is not None, f"{child.name} has a budget, but no process"
        share = self._share * child.cpu_share  # `slow-cpu` slows a limited node too.
        cpu_s = linux.process_cpu_s(child.pid)
        has_run = cpu_s > budget.cpu_s
        budget.update(share, time.monotonic(), cpu_s)
        if budget.left_s >= 0:
            _let_run(child)
        elif has_run or Hold.CPU_LIMIT not in child.holds:
            _stop(child, child.pid)
        return budget.steady_s(share)


def _stop(child: Child, pid: int) -> None:
    state = linux.stop_state(pid)
    if state.is_stopped or state.is_stop_pending:
        if child.holds:
            child.hold(Hold.CPU_LIMIT)
        return
    if child.holds:  # Somebody else has resumed it.
        child.signal(signal.SIGCONT)
    child.hold(Hold.CPU_LIMIT)


def _let_run(child: Child) -> None:
    if Hold.CPU_LIMIT not in child.holds:
        return
    if child.is_paused:
        child.signal(signal.SIGSTOP)  # This ends the hold without resuming the process.
    else:
        child.release(Hold.CPU_LIMIT)
