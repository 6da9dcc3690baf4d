"""Implements ``bench --figures overview``, a short set of headline measurements.

It measures the latency of one client, the throughput of 4 and of 64 clients, and how much writers slow down a reader.
Each client has its own connection, and one request in flight. Unlike in ``bench --matrix``, no system pipelines or
multiplexes requests.
"""

import random
from collections.abc import Sequence
from typing import NamedTuple

from dkv_harness.bench import matrix, traffic
from dkv_harness.bench.contenders import Contender, Unmeasurable
from dkv_harness.bench.matrix import BUSY, FEW, KEYS, KIB
from dkv_harness.bench.run import WARM_UP, Block, BlockResult, described, load_of, load_settled, sample
from dkv_harness.bench.runner import Runner, in_turn
from dkv_harness.generators.dialects import LINEARIZABLE
from dkv_harness.results import statistics
from dkv_harness.results.measurements import Cell

NODES = 3
VALUE_BYTES = KIB
WRITERS = 8
"""The number of writers that run beside the measured reader. This many keep the disk flushing at nearly all times."""
UNITS = {"rate": "/s", "mean": "ms", "p99": "ms"}


class Load(NamedTuple):
    """One workload of the overview.

    ``cell`` is the measured workload, and ``figures`` names the results to record (keys of UNITS). ``beside`` is an
    optional second workload that runs at the same time and is not measured.
    """

    cell: Cell
    figures: tuple[str, ...]
    beside: Cell | None = None


def _sets(clients: int, target: str = "leader", value_bytes: int = VALUE_BYTES, keys: int = KEYS) -> Cell:
    return Cell(operation="set", target=target, connections=clients, value_bytes=value_bytes, keys=keys)


def _gets(clients: int) -> Cell:
    return Cell(operation="get", target="leader", connections=clients, value_bytes=VALUE_BYTES, level=LINEARIZABLE)


LOADS = {
    "lone-set": Load(_sets(1), ("mean",)),
    "lone-get": Load(_gets(1), ("mean",)),
    "get-among-sets": Load(_gets(1), ("mean", "p99"), beside=_sets(WRITERS)),
    "few-set": Load(_sets(FEW), ("rate",)),
    "busy-set": Load(_sets(BUSY), ("rate", "p99")),
    "busy-get": Load(_gets(BUSY), ("rate", "p99")),
    "follower-set": Load(_sets(BUSY, "follower"), ("rate", "p99")),
    "large-set": Load(_sets(BUSY, value_bytes=64 * KIB, keys=BUSY), ("rate", "p99")),
}
"""The workloads of the overview by name, in the order in which they are measured.

The workload with large values comes last, because it leaves the systems busy with background work.

A single client's latency is reported as a mean, and not as a median. Such a client sends nothing while it waits, so
even a long stall affects only one request, and would not change the median.
"""


async def measure(runner: Runner, systems: Sequence[str], rounds: int) -> None:
    """Record the figures of each of LOADS, with names such as ``busy-set-rate``. Raises HarnessError."""
    async with runner.all_up(systems, NODES, "overview") as contenders:
        for contender in contenders.values():
            await _prepare(runner, contender)
        for name, load in LOADS.items():
            able = [each for each in contenders.values() if matrix.is_able(each.name, load.cell)]
            for number in range(1, rounds + 1):
                for contender in in_turn(able, number):
                    try:
                        await _block(runner, contender, name, number)
                    except Unmeasurable as refusal:
                        runner.remark(f"{described(contender.name, load.cell, number)}: left out: {refusal}")
                        able.remove(contender)
                        await contender.pause_all()


async def _prepare(runner: Runner, contender: Contender) -> None:
    await contender.resume_all()
    await contender.fill(KEYS, traffic.Values(VALUE_BYTES, random.Random(runner.seed)))
    await contender.pause_all()
    cell, seconds = load_of(Block(contender.name, _sets(BUSY), WARM_UP), runner.block_s, is_first=True)
    await load_settled(runner, contender, cell, WARM_UP, seconds)


async def _block(runner: Runner, contender: Contender, name: str, number: int) -> None:
    load = LOADS[name]
    measured, started_s = await load_settled(runner, contender, load.cell, number, runner.block_s, beside=load.beside)
    counted = measured.counted
    if not counted.latencies:
        raise Unmeasurable("no request succeeded")
    runner.files.source(name, sample(contender, load.cell, number, started_s, measured))
    if failed := measured.beside.failed:
        runner.remark(f"{described(contender.name, load.cell, number)}: {failed:,} background requests failed")
    note = ""
    if load.beside:
        note = f"beside {measured.beside.completed / measured.beside.duration_s:.0f} sets per second"
    values = _values(measured)
    for figure in load.figures:
        runner.figure(contender.name, f"{name}-{figure}", number, values[figure], UNITS[figure], note=note)


def _values(measured: BlockResult) -> dict[str, float]:
    latencies = measured.counted.latencies
    total_us = sum(latency_us * count for latency_us, count in latencies.items())
    return {
        "rate": measured.rate_per_s,
        "mean": total_us / sum(latencies.values()) / statistics.US_PER_MS,
        "p99": statistics.p99_ms(latencies),
    }
