"""Sharded clusters in virtual time. --seeds 0-999 tries many worlds, and --seed 119 tells all that happens in one."""

import argparse
import gc
import logging
import sys
import time
from collections import Counter

from tests.sim.shards import damages
from tests.sim.shards.members.world import MembersWorld
from tests.sim.shards.world import World

PROGRESS_SEEDS = 100


def seed_range(text: str) -> range:
    first, last = map(int, text.split("-"))
    if last < first:
        raise ValueError(text)
    return range(first, last + 1)


def main() -> int:
    """Exit code 1 if a seed fails."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim.shards", description=__doc__)
    parser.add_argument("--seeds", type=seed_range, default="0-49", metavar="A-B", help="both included (0-49)")
    parser.add_argument("--seed", type=int, help="replay this one, with each entry, answer and fault")
    parser.add_argument("--damage", action="store_true", help="worlds with the product's files, which go bad")
    parser.add_argument("--members", action="store_true", help="worlds in which faults outlast joins and leaves")
    arguments = parser.parse_args()
    new_world = MembersWorld if arguments.members else World
    fixed = damages.PROFILE if arguments.damage else {}
    logging.disable(logging.CRITICAL)
    if arguments.seed is not None:
        world = new_world(arguments.seed, is_told=True, **fixed)
        print(world.profile)
        world.run()
        print(world.fingerprint())
        return 0
    gc.freeze()
    gc.set_threshold(50_000)  # A world is garbage as a whole, and hardly before its end.
    total, worlds, failed = Counter[str](), Counter[str](), []
    for done, seed in enumerate(arguments.seeds, 1):
        try:
            counts = +new_world(seed, **fixed).run()
            total.update(counts)
            worlds.update(counts.keys())
        except Exception as error:
            failed.append(seed)
            print(f"seed {seed}: {type(error).__name__}: {error}", flush=True)
        if done % PROGRESS_SEEDS == 0:
            print(f"... {done} of {len(arguments.seeds)} seeds, {len(failed)} failed", file=sys.stderr)
    print(f"{'exercised':40}{'times':>12}{'in worlds':>12}")
    for kind in sorted(total):
        print(f"{kind:40}{total[kind]:12,}{worlds[kind]:12,}")
    print(f"{len(arguments.seeds)} seeds in {time.process_time():.0f} s of processor time; failed: {failed or 'none'}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
