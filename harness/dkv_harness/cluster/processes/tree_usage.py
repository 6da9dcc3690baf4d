"""``TreeMeter`` measures the CPU time and the memory of a process together with its descendants."""

import time
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

lazy import psutil


class TreeUsage(NamedTuple):
    """What a tree of processes has used between two readings.

    ``busiest_cpu_s`` is the CPU time of its busiest process, which tells whether one worker is the limit.
    ``memory_bytes`` is the sum of the resident memory now, in which shared pages count once for each process.
    """

    elapsed_s: float
    cpu_s: float
    busiest_cpu_s: float
    memory_bytes: int

    @property
    def cpu_percent(self) -> float:
        return 100 * self.cpu_s / self.elapsed_s


def tree_of(pid: int) -> list[int]:
    """Return the ids of a process and of its descendants."""
    with suppress(psutil.Error):
        return [pid, *(child.pid for child in psutil.Process(pid).children(recursive=True))]
    return []


class TreeMeter:
    """Reads the counters of one tree of processes, whose members may come and go."""

    def __init__(self) -> None:
        self._read_s: float | None = None
        self._total_s = 0.0
        self._own_s: dict[int, float] = {}

    def read(self, pids: Iterable[int]) -> TreeUsage | None:
        """Return the usage since the last call, or None at the first."""
        total_s = 0.0
        memory_bytes = 0
        own_s = {}
        for pid in pids:
            with suppress(psutil.Error):
                process = psutil.Process(pid)
                times = process.cpu_times()
                own_s[pid] = times.user + times.system
                total_s += own_s[pid] + times.children_user + times.children_system  # Those that have ended.
                memory_bytes += process.memory_info().rss
        now_s = time.monotonic()
        usage = None
        if self._read_s is not None:
            busiest_s = max((cpu_s - self._own_s.get(pid, 0) for pid, cpu_s in own_s.items()), default=0)
            usage = TreeUsage(now_s - self._read_s, max(0, total_s - self._total_s), max(0, busiest_s), memory_bytes)
        self._read_s = now_s
        self._total_s = total_s
        self._own_s = own_s
        return usage
