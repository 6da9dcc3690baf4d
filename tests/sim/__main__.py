"""``python -m tests.sim --seed 119`` replays one world, ``--seeds 2000 --first 0`` tries many."""

import argparse
import gc
import logging
import sys
import time
import traceback
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from tests.sim.corruption import WAYS
from tests.sim.world import KINDS, World

PROGRESS_SEEDS = 50


def _prepare() -> None:
    logging.disable(logging.CRITICAL)
    gc.freeze()
    gc.set_threshold(50_000)  # A world is garbage as a whole, and hardly before its end.


def _outcome(kind: str, seed: int) -> Counter[str] | str:
    """The world's figures, or how it failed."""
    try:
        return World(seed, kind).run()
    except Exception as error:
        where = traceback.extract_tb(error.__traceback__)[-1]
        return f"{type(error).__name__}: {error}  [{where.name}:{where.lineno}]"


def main() -> int:
    """Exit code 1 if a seed fails."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim", description=__doc__)
    parser.add_argument("--seed", type=int, help="replay this one and show the whole traceback")
    parser.add_argument("--seeds", type=int, default=50)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--kind", choices=KINDS, default="any")
    parser.add_argument("--jobs", type=int, default=1, help="processes that share the seeds")
    arguments = parser.parse_args()
    logging.disable(logging.CRITICAL)
    if arguments.seed is not None:
        world = World(arguments.seed, arguments.kind)
        print(world.profile)
        print(dict(world.run()))
        print(world.fingerprint())
        return 0
    total: Counter[str] = Counter()
    failed: list[int] = []
    began, seeds = time.perf_counter(), range(arguments.first, arguments.first + arguments.seeds)
    with ProcessPoolExecutor(arguments.jobs, initializer=_prepare) as pool:
        for seed, outcome in zip(seeds, pool.map(partial(_outcome, arguments.kind), seeds), strict=True):
            if isinstance(outcome, str):
                failed.append(seed)
                print(f"seed {seed}: {outcome}", flush=True)
            else:
                total += outcome
            if (seed + 1) % PROGRESS_SEEDS == 0:
                print(f"... {seed + 1 - arguments.first} seeds, {time.perf_counter() - began:.0f} s", flush=True)
    print(f"{arguments.seeds} seeds in {time.perf_counter() - began:.0f} s: {dict(total)}; failed: {failed}")
    if damages := sum(total[way] for way in WAYS):
        print(f"{damages} damages: {total['harmless']} harmless, {total['mended']} mended")
    return 1 if failed else 0


if __name__ == "__main__":
    # By its name: a process that is spawned does not import a package's ``__main__`` again.
    from tests.sim.__main__ import main as importable

    sys.exit(importable())
