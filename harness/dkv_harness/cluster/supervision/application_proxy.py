"""``ApplicationProxy`` is the supervisor's handle on the proxy process between users' applications and the nodes."""

import asyncio
from collections.abc import Collection, Sequence
from typing import Any

from dkv_harness.cluster.applications import proxy
from dkv_harness.cluster.applications.links import destinations
from dkv_harness.cluster.applications.messages import ANSWER_S
from dkv_harness.cluster.configuration.roster import Roster
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.processes.child_process import ChildProcess


class ApplicationProxy:
    """The supervisor's handle on the proxy process that sits between applications and nodes.

    It starts the process, and exchanges requests and replies with it as JSON. If the process exits, its active faults
    stop working. So that the user finds out, they stay listed, marked as lost, until a request ends them. The argument
    ``lost`` passes on such faults from a previous proxy process.
    """

    def __init__(self, run_dir: RunDir, lost: Sequence[dict[str, Any]] = ()) -> None:
        self._child = ChildProcess("the applications' proxy", proxy.serve, proxy.Job(str(run_dir.path)))
        self._asking = asyncio.Lock()
        self._faults = [*lost]

    @property
    def is_running(self) -> bool:
        return self._child.exit_code is None

    @property
    def pid(self) -> int | None:
        return self._child.pid if self.is_running else None

    @property
    def faults(self) -> list[dict[str, Any]]:
        """The proxy's faults as of the last change. They are cached so that a status query never waits for a busy
        proxy.
        """
        if self.is_running:
            return self._faults
        return [{**fault, "is_lost": True} for fault in self._faults]

    def follow_nodes(self, roster: Roster, running: Collection[str]) -> None:
        self._child.send(destinations(roster, running))

    async def change(self, change: dict[str, Any]) -> dict[str, Any]:
        """Send a change of faults to the proxy process, and return its reply. Raises ChildLost."""
        async with self._asking:
            if self.is_running:
                outcome = await self._ask(change)
                lost = [fault for fault in self._faults if fault["is_lost"]]
            else:
                outcome = _without_process(change)
                lost = self.faults
            for fault in lost:
                is_ended = fault["id"] in change["end"] and not outcome["refusal"]
                outcome["ended" if is_ended else "active"].append(fault)
            self._faults = outcome["active"]
        return outcome

    async def _ask(self, change: dict[str, Any]) -> dict[str, Any]:
        self._child.send(change)
        await self._child.drain()
        outcome: dict[str, Any] = await self._child.receive_async(dict, ANSWER_S)
        return outcome

    def end(self) -> None:
        self._child.end()


def _without_process(change: dict[str, Any]) -> dict[str, Any]:
    refusal = "the applications' proxy has ended, so nothing was done" if change["begin"] else ""
    return {"active": [], "ended": [], "refusal": refusal}
