"""Applies a cluster's CPU limit to each node as soon as the node is ready.

A start takes about a second of CPU time, which a small quota would stretch beyond the timeouts of joining.
"""

from __future__ import annotations

import asyncio
import signal
from contextlib import suppress

from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.processes.control_groups import ControlGroups, NoControlGroups
from dkv_harness.cluster.processes.node_process import Child

POLL_S = 0.02
"""The interval at which a starting node's output is read, and so about how long a ready node runs without a limit."""


class CpuLimits:
    """One cgroup for each node, which it keeps across restarts. The constructor raises NoControlGroups."""

    def __init__(self, run_dir: RunDir, share: float) -> None:
        self._run_dir = run_dir
        self._groups = ControlGroups(share)
        self._waits: dict[str, asyncio.Task[None]] = {}

    def apply_when_ready(self, child: Child) -> None:
        """Limit the process that ``child`` has just started, once it is ready."""
        if child.name in self._waits:
            self._waits[child.name].cancel()
        self._waits[child.name] = asyncio.create_task(self._apply(child))

    def lift(self) -> None:
        """End all limits, so that the cluster stops within its grace period."""
        for name, wait in self._waits.items():
            wait.cancel()
            with suppress(NoControlGroups):
                self._groups.lift(name)

    def close(self) -> None:
        """Remove the cgroups. The nodes must have ended."""
        self._groups.close()

    async def _apply(self, child: Child) -> None:
        while child.running and not self._run_dir.was_ready(child.name, child.out_start):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        if child.pid is None:
            return
        try:
            self._groups.limit(child.name, child.pid)
        except NoControlGroups as refusal:
            # A node that ran on without its limit would falsify every measurement.
            child.signal(signal.SIGKILL)
            with self._run_dir.log(child.name).open("a") as log:
                print(f"the testbed killed this node, because {refusal}", file=log)
