"""What the testbed costs: ``python -m tests.benchmarks.testbed``, on a machine that does nothing else.

The same operations on five nodes, more than they can do, by the same clients: alone, and within a whole run of chaos
without faults (history, files, judge, looks at the nodes, reads at every node). In turn, on a new cluster each time.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import tempfile
import time
from pathlib import Path

import uvloop
from dkv_harness.chaos.run import Run
from dkv_harness.experiment.files import Manifest, RunFiles
from dkv_harness.experiment.online_checker import SubprocessChecker
from dkv_harness.experiment.target import build
from dkv_harness.history.records import Validity
from dkv_harness.plan.drawing import draw
from dkv_harness.plan.plan import Pair
from dkv_harness.workloads.clients import Clients
from dkv_harness.workloads.recorder import Recorder

NODES, CLIENTS, SECONDS, ROUNDS = 5, 64, 10.0, 3
RATE = 5_000.0
"""More than one process of clients can ask for."""


async def alone(pair: Pair, path: Path, port_offset: int) -> float:
    """Operations a second that succeeded, nothing beside the clients."""
    plan, operations = pair
    system = build("dkv", path, plan.nodes, kernel=None, port_offset=port_offset, settings=plan.settings).system
    await system.start()
    try:
        origin_s = time.monotonic()
        recorder = Recorder(lambda: time.monotonic() - origin_s, ())
        clients = Clients(recorder, plan.workload, system.client, plan.timeout_s, plan.duration_s)
        await clients.run(operations)
        return clients.punctuality.succeeded / plan.duration_s
    finally:
        await system.stop()


async def whole(pair: Pair, path: Path, port_offset: int) -> float:
    """The same within a run, which must be valid."""
    plan, operations = pair
    manifest = Manifest(
        versions={}, git="", command="", seed=plan.seed, system="dkv", nodes=(), network="hook", host={}, began=""
    )
    files = RunFiles(path, manifest, plan, operations)
    target = build("dkv", files.cluster, plan.nodes, kernel=None, port_offset=port_offset, settings=plan.settings)
    verdict = await Run(target, plan, operations, files, SubprocessChecker(), lambda _: None).run()
    assert verdict.validity is Validity.VALID, verdict.sentence
    return float(verdict.statistics["late"]["succeeded"]) / plan.duration_s


def main() -> None:
    """A line a round, then the medians."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port-offset", type=int, default=0)
    port_offset = parser.parse_args().port_offset
    found: dict[str, list[float]] = {"alone": [], "whole": []}
    for number in range(ROUNDS):
        pair = draw(
            seed=number, duration_s=SECONDS, nodes=NODES, kinds=(), workload="register", clients=CLIENTS, rate=RATE
        )
        for name, measure in (("alone", alone), ("whole", whole)):
            with (
                tempfile.TemporaryDirectory() as directory,
                asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
            ):
                found[name].append(runner.run(measure(pair, Path(directory) / "run", port_offset)))
        print(
            f"round {number + 1}: alone {found['alone'][-1]:,.0f}/s, whole run {found['whole'][-1]:,.0f}/s", flush=True
        )
    least, most = (statistics.median(found[name]) for name in ("whole", "alone"))
    print(f"median: alone {most:,.0f}/s, whole run {least:,.0f}/s: the testbed takes {1 - least / most:.0%}")


if __name__ == "__main__":
    main()
