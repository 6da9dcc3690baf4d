"""Runs of the fake system in virtual time."""

import asyncio
import math
from collections.abc import Callable, Collection
from pathlib import Path

from dkv_harness.chaos.run import Progress, Run
from dkv_harness.experiment.files import Manifest, RunFiles
from dkv_harness.experiment.target import Target
from dkv_harness.faults.catalog import chosen, possible
from dkv_harness.faults.plan.drawing import draw
from dkv_harness.faults.plan.plan import Pair
from dkv_harness.history.records import Verdict

from tests.harness.fake_system import FakeSystem
from tests.harness.local_checker import LocalChecker
from tests.harness.virtual_time import run

MANIFEST = Manifest(
    versions={}, git="", command="", seed=0, system="fake", nodes=(), network="", host={}, began="2026-01-01"
)


def planned(seed: int, faults: str, workload: str = "register", duration_s: float = 12.0, rate: float = 80.0) -> Pair:
    kinds = possible(chosen(faults.split(",") if faults else []), FakeSystem.abilities, 5)
    return draw(
        seed=seed,
        duration_s=duration_s,
        nodes=5,
        kinds=kinds,
        workload=workload,
        clients=6,
        rate=rate,
        system="fake",
    )


def executed(
    path: Path,
    pair: Pair,
    bugs: Collection[str] = (),
    *,
    keep_going: bool = False,
    shown: list[Progress] | None = None,
    backups: int = 0,
    within_s: float = math.inf,
    target: Callable[[FakeSystem], Target] = FakeSystem.target,
) -> Verdict:
    async def body() -> Verdict:
        system = FakeSystem(pair[0].nodes, pair[0].seed, bugs)
        files = RunFiles(path, MANIFEST, *pair)
        watch = (shown if shown is not None else []).append
        clock = asyncio.get_running_loop().time
        checker = LocalChecker(pair[0].model)
        verdict = await Run(
            target(system), *pair, files, checker, watch, keep_going=keep_going, backups=backups, now=clock
        ).run(within_s)
        assert not system.running, "no process outlives a run"
        return verdict

    return run(body())
