"""``DkvHooks`` sets a node's clocks and kill points (named places in the code where the node kills itself)."""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from dkv_harness.cluster.access.fault_ports import FaultPorts
from dkv_harness.cluster.configuration.rundir import RunDir

TORN = b"a flush of a torn write is delayed"
"""The log message that a node writes when it stalls in a flush, with a partly written (torn) write on its disk.

The log is used because the node's fault injection port cannot answer during the stall.
"""


class DkvHooks:
    """Implements ``FaultHooks`` through dkv's fault injection ports. A request that fails raises HarnessError.

    Invariant: before a node is told to kill itself at some point in its code, ``arm`` (see ``Supervised.arm``) is
    called, so that the exit is not reported as a crash.
    """

    def __init__(self, ports: FaultPorts, arm: Callable[[str, str], None], run_dir: RunDir) -> None:
        self._run_dir = run_dir
        self._ports = ports
        self._arm = arm

    async def state(self, name: str) -> dict[str, Any]:
        return await asyncio.to_thread(self._ports.state, name)

    async def clock(self, name: str, state: Mapping[str, Any]) -> None:
        """Set the node's clocks. ``state`` is ``{"monotonic": {"jump_s", "rate"}, "wall": …}``."""
        await asyncio.to_thread(self._ports.put, "clock", {name: state})

    async def points(self, name: str, kill_at: Mapping[str, int]) -> None:
        """Make the node kill itself with SIGKILL at named points in its code.

        ``kill_at`` maps each point to a count n. The node dies the n-th time that it reaches the point after this call.
        """
        if kill_at:
            self._arm(name, "points")
        points = {point: {"kill_at": count} for point, count in kill_at.items()}
        await asyncio.to_thread(self._ports.put, "points", {name: points})

    def watch_tears(self, name: str) -> Callable[[], bool]:
        log = self._run_dir.log(name)
        start = log.stat().st_size

        def has_torn() -> bool:
            with log.open("rb") as file:
                file.seek(start)
                return TORN in file.read()

        return has_torn

    async def heal(self, name: str) -> None:
        await asyncio.to_thread(self._ports.heal, [name])
