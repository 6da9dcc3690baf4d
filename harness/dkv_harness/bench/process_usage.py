"""Reads what the processes of a cluster have used: CPU time, memory and disk."""

import os
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

CPU_CLOCK_SCHED = 2
CPU_CLOCK_KIND_BITS = 3
"""Linux derives the id of a process's CPU clock from its pid: the pid's complement, followed by three bits for the kind
of clock. CPU_CLOCK_SCHED is the kind that counts nanoseconds. Python lacks clock_getcpuclockid(3), which does the same.
"""


@dataclass(frozen=True, slots=True)
class Cores:
    """CPU use in cores. ``servers`` is the total of all nodes, and ``busiest`` is the use of the busiest node."""

    servers: float
    busiest: float


def cpu_s(pids: Mapping[str, int]) -> dict[str, float]:
    """Return each node's CPU time so far, including that of its child processes."""
    return {name: _cpu_with_children_s(pid) for name, pid in pids.items()}


def _cpu_with_children_s(pid: int) -> float:
    try:
        process = psutil.Process(pid)
        times = [each.cpu_times() for each in (process, *process.children(recursive=True))]
    except psutil.NoSuchProcess:
        return 0.0
    return float(sum(time.user + time.system for time in times))


def own_cpu_s(pid: int) -> float:
    """Return one process's CPU time from its CPU clock. Raises OSError if it has ended.

    The 10 ms ticks that ``cpu_s`` reads would be too coarse for a node that gets 160 ms in one measurement.
    """
    clock_id = (~pid << CPU_CLOCK_KIND_BITS) | CPU_CLOCK_SCHED
    return time.clock_gettime(clock_id)


def cores(before: Mapping[str, float], after: Mapping[str, float], duration_s: float) -> Cores:
    """Return the average CPU use between two readings of ``cpu_s`` that are ``duration_s`` apart."""
    used = [(after[name] - before[name]) / duration_s for name in before]
    return Cores(sum(used), max(used))


def memory_bytes(pid: int) -> int:
    """Return a process's resident memory, including mapped files such as etcd's database."""
    return int(psutil.Process(pid).memory_info().rss)


def disk_bytes(paths: Iterable[Path]) -> int:
    """Return the bytes in allocated blocks under these directories, so that the holes of sparse files do not count."""
    total = 0
    for file in (Path(folder, name) for path in paths for folder, _, names in os.walk(path) for name in names):
        with suppress(FileNotFoundError):  # A running node deletes old segments and checkpoints at any time.
            total += file.lstat().st_blocks * 512
    return total


def written_bytes(pid: int) -> int:
    """Return the bytes that a process has caused to be written to storage (``write_bytes`` in /proc/PID/io)."""
    return int(psutil.Process(pid).io_counters().write_bytes)
