"""Measures the machine that a benchmark runs on: its stalls, its speed, and the resource use of node processes.

The speed is the request rate of an HTTP server that does no work. It is measured before each cell (workload
configuration), since the speed of a shared machine changes within minutes.
"""

from __future__ import annotations

import os
import random
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType

import psutil

from dkv.runtime import linux
from dkv_harness.bench import closed_loop, traffic
from dkv_harness.bench.matrix import BUSY
from dkv_harness.bench.wires.http1 import Http1Wire
from dkv_harness.cluster.configuration.ports import HOST
from dkv_harness.cluster.processes.child_process import ChildProcess
from dkv_harness.generators.dialects import DkvDialect
from dkv_harness.results.measurements import Cell
from dkv_harness.results.recording import Recording, RunFiles
from dkv_harness.results.statistics import Spread, spread

PAUSES = "pauses_s"
"""The manifest's key for the duration of each stall that caused a measurement to be repeated."""
FILE = "flushed"
EVERY_S = 0.25
"""How often ``StallDetector`` flushes. That is about a hundredth as often as the measured systems flush."""


class StallDetector:
    """Detects stalls of the machine or its disk, with a thread that regularly flushes a byte to ``directory``.

    Virtual machines and their disks can stop for seconds (61 s has been seen) while their clocks keep running. A
    measurement that includes such a stall measures only the stall.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE
        self._over = threading.Event()
        self._longest_s = 0.0
        self._beat = time.monotonic()

    @property
    def longest_s(self) -> float:
        """The longest delay of a flush so far, including the flush in progress."""
        late_s = 0.0 if self._over.is_set() else time.monotonic() - self._beat - EVERY_S
        return max(self._longest_s, late_s)

    def __enter__(self) -> StallDetector:
        threading.Thread(target=self._work, name="pauses", daemon=True).start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._longest_s = self.longest_s
        self._over.set()  # The thread is not joined, since it may hang on a stalled disk.

    def _work(self) -> None:
        with self._path.open("wb", buffering=0) as file:
            while not self._over.is_set():
                self._longest_s, self._beat = self.longest_s, time.monotonic()
                file.write(b".")
                linux.sync_data(file.fileno())
                self._over.wait(EVERY_S)
        self._path.unlink(missing_ok=True)


FIELD = "bare_http_per_s"
"""The manifest's key for the bare HTTP server's requests per second, measured before each cell."""


def bare_rate(recording: Recording) -> Spread | None:
    """Return the bare server's measured rates from all parts of the run; None if it was never measured."""
    found = list(_measured(recording))
    return spread(found) if found else None


def _measured(recording: Recording) -> Iterator[float]:
    for part in recording.parts:
        yield from (float(rate) for rate in part.get(FIELD, ()))


SECONDS = 1.0
CELL = Cell(operation="set", target="leader", connections=BUSY)


@asynccontextmanager
async def calibrating(files: RunFiles) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Start the bare server, and yield a function that measures its rate and records it. Raises HarnessError."""
    load = traffic.generate(CELL, DkvDialect(), random.Random(0))
    rates = list[float]()
    async with _serving() as address:

        async def measure() -> None:
            counted = await closed_loop.load(Http1Wire, [address], BUSY, BUSY, load, SECONDS)
            rates.append(round(counted.completed / counted.duration_s, 1))
            files.note(FIELD, rates)

        yield measure


@asynccontextmanager
async def _serving() -> AsyncIterator[str]:
    from dkv_harness.bench import bare_server  # Imported late: only this measurement needs aiohttp.

    child = ChildProcess("the bare server, by which this machine is measured,", bare_server.serve, HOST)
    try:
        yield f"{HOST}:{await child.receive_async(int)}"
    finally:
        child.end()


@dataclass(frozen=True, slots=True)
class Cores:
    """CPU use in cores: ``servers`` of all nodes together, and ``busiest`` of the busiest node."""

    servers: float
    busiest: float


def cpu_s(pids: Mapping[str, int]) -> dict[str, float]:
    """Return each node's CPU time so far, including that of its child processes."""
    return {name: _cpu_s(pid) for name, pid in pids.items()}


def _cpu_s(pid: int) -> float:
    try:
        process = psutil.Process(pid)
        times = [each.cpu_times() for each in (process, *process.children(recursive=True))]
    except psutil.NoSuchProcess:
        return 0.0
    return float(sum(time.user + time.system for time in times))


def own_cpu_s(pid: int) -> float:
    """Return one process's CPU time from its CPU clock (clock_getcpuclockid(3)). Raises OSError if it has ended.

    The 10 ms ticks that ``cpu_s`` reads would be too coarse for a node that gets 160 ms in one measurement.
    """
    return time.clock_gettime(~pid << 3 | 2)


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
