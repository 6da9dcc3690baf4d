"""This module measures the machine itself, for the ``Runner`` and the caveats: its stalls, speed and processes.

The speed is that of a server that does nothing, before each cell, since a shared machine changes within minutes.
"""

from __future__ import annotations

import asyncio
import os
import random
import subprocess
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
from dkv_harness.bench.dialects import DkvDialect
from dkv_harness.bench.matrix import BUSY
from dkv_harness.bench.wires.http1 import Http1Wire
from dkv_harness.cluster.process import die_with_parent, module_command
from dkv_harness.errors import HarnessError
from dkv_harness.measures.measurements import Cell
from dkv_harness.measures.recording import Recording, RunFiles
from dkv_harness.measures.statistics import Spread, spread

PAUSES = "pauses_s"
"""The manifest's field for the length of each stall that made a measurement be repeated."""
FILE = "flushed"
EVERY_S = 0.25
"""The interval of the detector's flushes, which then number a hundredth of those of the measured systems."""


class StallDetector:
    """Detects stalls of the machine or its disk, by a thread that regularly flushes a byte in ``directory``.

    Virtual machines and their disks stop for seconds, and have for 61 s, while the clocks go on. A block that met such
    a stall measures only the stall.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE
        self._over = threading.Event()
        self._longest_s, self._beat = 0.0, time.monotonic()

    @property
    def longest_s(self) -> float:
        """The longest delay of a flush so far, including the one that is awaited now."""
        late_s = 0.0 if self._over.is_set() else time.monotonic() - self._beat - EVERY_S
        return max(self._longest_s, late_s)

    def __enter__(self) -> StallDetector:
        threading.Thread(target=self._work, name="pauses", daemon=True).start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._longest_s = self.longest_s
        self._over.set()  # The thread is not joined, since the disk may stand still.

    def _work(self) -> None:
        with self._path.open("wb", buffering=0) as file:
            while not self._over.is_set():
                self._longest_s, self._beat = self.longest_s, time.monotonic()
                file.write(b".")
                linux.sync_data(file.fileno())
                self._over.wait(EVERY_S)
        self._path.unlink(missing_ok=True)


FIELD = "bare_http_per_s"
"""The manifest's field for a bare HTTP server's requests a second, measured before each cell."""


def bare_rate(recording: Recording) -> Spread | None:
    """The bare server's requests a second over all parts of the run; None if it was never measured."""
    found = list(_measured(recording))
    return spread(found) if found else None


def _measured(recording: Recording) -> Iterator[float]:
    for part in recording.parts:
        yield from (float(rate) for rate in part.get(FIELD, ()))


SECONDS = 1.0
START_S = 20.0
CELL = Cell(operation="set", target="leader", connections=BUSY)


@asynccontextmanager
async def calibrating(files: RunFiles) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Start a bare server, and yield a function that measures it and notes its rate. Raises HarnessError."""
    load, rates = traffic.generate(CELL, DkvDialect(), random.Random(0)), list[float]()
    async with _serving() as address:

        async def measure() -> None:
            counted = await closed_loop.load(Http1Wire, [address], BUSY, BUSY, load, SECONDS)
            rates.append(round(counted.completed / counted.duration_s, 1))
            files.note(FIELD, rates)

        yield measure


@asynccontextmanager
async def _serving() -> AsyncIterator[str]:
    process = await asyncio.create_subprocess_exec(
        *module_command("dkv_harness.bench.bare_server"),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        preexec_fn=die_with_parent(os.getpid()),
    )
    try:
        yield f"127.0.0.1:{await _port(process)}"
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def _port(process: asyncio.subprocess.Process) -> int:
    assert process.stdout is not None, "a pipe was asked for"
    try:
        async with asyncio.timeout(START_S):
            return int(await process.stdout.readline())
    except (TimeoutError, ValueError):
        raise HarnessError(
            f"the bare server, by which this machine is measured, did not tell its port within {START_S:g} s"
        ) from None


@dataclass(frozen=True, slots=True)
class Cores:
    """How many processor cores were busy with the servers: all together, and with the busiest of them."""

    servers: float
    busiest: float


def cpu_s(pids: Mapping[str, int]) -> dict[str, float]:
    """Node → processor time of its process and of all that it started, so far."""
    return {name: _cpu_s(pid) for name, pid in pids.items()}


def _cpu_s(pid: int) -> float:
    try:
        process = psutil.Process(pid)
        times = [each.cpu_times() for each in (process, *process.children(recursive=True))]
    except psutil.NoSuchProcess:
        return 0.0
    return float(sum(time.user + time.system for time in times))


def own_cpu_s(pid: int) -> float:
    """One process's processor time, by its own clock (clock_getcpuclockid(3)). Raises OSError if it has ended.

    Ticks of 10 ms would be too coarse for a node that gets 160 ms in a block.
    """
    return time.clock_gettime(~pid << 3 | 2)


def cores(before: Mapping[str, float], after: Mapping[str, float], duration_s: float) -> Cores:
    """The cores that were busy between two readings of ``cpu_s``."""
    used = [(after[name] - before[name]) / duration_s for name in before]
    return Cores(sum(used), max(used))


def memory_bytes(pid: int) -> int:
    """A process's resident memory, including mapped files such as etcd's database."""
    return int(psutil.Process(pid).memory_info().rss)


def disk_bytes(paths: Iterable[Path]) -> int:
    """Blocks in use under these directories: files that were only reserved count by what they hold."""
    return sum(
        (Path(folder) / name).lstat().st_blocks * 512
        for path in paths
        for folder, _, names in os.walk(path)
        for name in names
    )


def written_bytes(pid: int) -> int:
    """What the process has had written to storage so far (proc(5), io: write_bytes)."""
    return int(psutil.Process(pid).io_counters().write_bytes)
