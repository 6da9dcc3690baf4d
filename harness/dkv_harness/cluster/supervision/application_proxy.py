"""``ApplicationProxy`` is the supervisor's end of the process that carries the links of applications."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Any

from dkv_harness.cluster.applications import proxy
from dkv_harness.cluster.applications.links import destinations
from dkv_harness.cluster.applications.messages import ANSWER_S
from dkv_harness.cluster.configuration.roster import Roster
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.processes.child_process import ChildProcess


class ApplicationProxy:
    """Starts the process. Changes and outcomes are passed on as JSON documents."""

    def __init__(self, run_dir: RunDir) -> None:
        self._child = ChildProcess("the applications' proxy", proxy.serve, proxy.Job(str(run_dir.path)))
        self._asking = asyncio.Lock()
        self._faults: list[dict[str, Any]] = []

    @property
    def is_running(self) -> bool:
        return self._child.exit_code is None

    @property
    def faults(self) -> list[dict[str, Any]]:
        """The faults after the last change. They are kept here so that no status has to wait for a busy proxy."""
        return self._faults if self.is_running else []

    def follow_nodes(self, roster: Roster, running: Collection[str]) -> None:
        self._child.send(destinations(roster, running))

    async def change(self, change: dict[str, Any]) -> dict[str, Any]:
        """Return the outcome of a change. Raises ChildLost."""
        async with self._asking:
            self._child.send(change)
            await self._child.drain()
            outcome: dict[str, Any] = await self._child.receive_async(dict, ANSWER_S)
        self._faults = outcome["active"]
        return outcome

    def end(self) -> None:
        self._child.end()
