"""Measures how much CPU time the worlds with joins and leaves need to find planted bugs.

The bugs are two that dkv 0.13 had, and the zoo's set ``reported``.
"""

import argparse
import gc
import itertools
import logging
import sys
import time
from collections.abc import Iterable, Iterator

from dkv.cluster.peer_addresses import PeerAddresses
from dkv.raft.status import PeerProgress
from tests.sim.shards.members.world import MembersWorld
from tests.zoo.mutant import Mutant, edit
from tests.zoo.reported import REPORTED

MISSED_JOIN = Mutant(
    "only-listed-members-are-dialled",
    "A node that missed a join never answers the new member, so a connected majority elects nobody.",
    (edit(PeerAddresses, "update", ("**callers, ", "")),),
)
UNSAFE_REMOVAL = Mutant(
    "election-counts-as-an-answer",
    "A new leader counts a stalled voter as alive, so a removal costs the majority.",
    (edit(PeerProgress, "answered_within", ("self.has_answered and ", "")),),
)
MUTANTS = {mutant.name: mutant for mutant in (MISSED_JOIN, UNSAFE_REMOVAL)} | REPORTED


def first_failure(mutant: Mutant, seeds: Iterable[int]) -> str | None:
    """Describe the first world that fails with the mutant. Raises if that world also fails without it."""
    for seed in seeds:
        try:
            with mutant.applied():
                MembersWorld(seed).run()
        except Exception as error:
            MembersWorld(seed).run()
            return f"seed {seed}: {error}"
    return None


def _seeds_until(first: int, cpu_time: float) -> Iterator[int]:
    return itertools.takewhile(lambda _: time.process_time() < cpu_time, itertools.count(first))


def main() -> int:
    """Exit code 1 if a mutant is not found."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim.shards.members.mutants", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=MUTANTS, default=list(MUTANTS), metavar="NAME")
    parser.add_argument("--cpu", type=float, default=180.0, help="CPU seconds for each mutant (180)")
    parser.add_argument("--first", type=int, default=0, help="the first seed (0)")
    arguments = parser.parse_args()
    logging.disable(logging.CRITICAL)
    gc.freeze()
    gc.set_threshold(50_000)
    found = 0
    for name in arguments.only:
        began = time.process_time()
        failure = first_failure(MUTANTS[name], _seeds_until(arguments.first, began + arguments.cpu))
        found += failure is not None
        print(f"{name:34}{time.process_time() - began:5.0f} s  {failure or 'not found':.140}", flush=True)
    print(f"found {found} of {len(arguments.only)}")
    return int(found < len(arguments.only))


if __name__ == "__main__":
    sys.exit(main())
