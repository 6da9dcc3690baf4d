"""Measures the speed of the machine, as the request rate of an HTTP server that does no work.

A benchmark measures it before each cell (workload configuration), since the speed of a shared machine changes within
minutes.
"""

import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager

from dkv_harness.bench import closed_loop, traffic
from dkv_harness.bench.matrix import BUSY
from dkv_harness.bench.wires.http1 import Http1Wire
from dkv_harness.cluster.configuration.ports import HOST
from dkv_harness.cluster.processes.child_process import ChildProcess
from dkv_harness.generators.dialects import DkvDialect
from dkv_harness.results.measurements import Cell
from dkv_harness.results.recording import Recording, RunFiles
from dkv_harness.results.statistics import Spread, spread
lazy from dkv_harness.bench import bare_server

MANIFEST_KEY = "bare_http_per_s"
"""The key in a run's manifest for the machine's speed, which is measured before each workload.

The speed is the requests per second of an HTTP server that does no work.
"""


def bare_rate(recording: Recording) -> Spread | None:
    """Return the spread of the machine's measured speed over the whole run, or None if it was never measured.

    The speed is the throughput of an HTTP server that does no work.
    """
    found = list(_recorded_rates(recording))
    return spread(found) if found else None


def _recorded_rates(recording: Recording) -> Iterator[float]:
    for part in recording.parts:
        yield from (float(rate) for rate in part.get(MANIFEST_KEY, ()))


DURATION_S = 1.0
"""The length of one measurement."""
WORKLOAD = Cell(operation="set", target="leader", connections=BUSY)
"""The requests that the bare server gets. They are those of a busy cell, so the generator does the same work."""


@asynccontextmanager
async def calibrating(files: RunFiles) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Start an HTTP server that does no work, and yield a function that measures and records its throughput.

    Raises HarnessError.
    """
    load = traffic.generate(WORKLOAD, DkvDialect(), random.Random(0))
    rates = list[float]()
    async with _running_bare_server() as address:

        async def measure() -> None:
            counted = await closed_loop.load(Http1Wire, [address], BUSY, BUSY, load, DURATION_S)
            rates.append(round(counted.completed / counted.duration_s, 1))
            files.note(MANIFEST_KEY, rates)

        yield measure


@asynccontextmanager
async def _running_bare_server() -> AsyncIterator[str]:
    child = ChildProcess("the bare server, by which this machine is measured,", bare_server.serve, HOST)
    try:
        yield f"{HOST}:{await child.receive_async(int)}"
    finally:
        child.end()
