"""``LogFollower`` records the sizes of the nodes' log files many times a second.

From these sizes, ``report.logs`` computes when each line was written, on the run's clock. The logs' own timestamps are
unsuitable: many programs write none, and faults change the nodes' clocks. Only sizes are recorded, so a node that logs
a lot costs the testbed nothing extra.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from dkv_harness.history.records import LOG_NAMES, LOG_POLL_S, LogSizes


class LogFollower:
    """Polls the sizes of the log files. ``nodes`` has one folder for each node, and ``clock`` is the run's clock."""

    def __init__(self, nodes: Path, clock: Callable[[], float], record: Callable[[LogSizes], None]) -> None:
        self._nodes = nodes
        self._clock = clock
        self._record = record
        self._sizes: dict[str, int] = {}
        self._polled_wall_s = time.time()

    async def run(self) -> None:
        """Poll the sizes of the nodes' logs until cancelled.

        Return at once if the folder ``nodes`` does not exist, which is the case for a system that runs no processes.
        """
        while self._nodes.is_dir():
            self.poll()
            await asyncio.sleep(LOG_POLL_S)

    def poll(self) -> None:
        """Record the sizes that have changed, if any has."""
        changed = {name: size for name, size in self._measure().items() if size != self._sizes.get(name, 0)}
        before_s, self._polled_wall_s = self._polled_wall_s, time.time()
        if changed:
            self._sizes |= changed
            now_s = round(self._clock(), 6)
            wall_s = round(self._polled_wall_s, 6)
            self._record(LogSizes(time_s=now_s, wall_s=wall_s, waited_s=round(wall_s - before_s, 3), sizes=changed))

    def _measure(self) -> dict[str, int]:
        sizes = {}
        with suppress(OSError):
            for folder in self._nodes.iterdir():
                for name in LOG_NAMES:
                    with suppress(OSError):
                        sizes[f"{folder.name}/{name}"] = (folder / name).stat().st_size
        return sizes
