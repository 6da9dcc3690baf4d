"""Random sharded worlds keep the eight invariants, and a mutant of each invariant is found."""

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.sim.shards import damages
from tests.sim.shards.mutants import MUTANTS, Mutant
from tests.sim.shards.rules import Rule
from tests.sim.shards.world import World

pytestmark = [pytest.mark.plain, pytest.mark.slow, pytest.mark.timeout(900)]

EXERCISED = (
    "bank audits, bank transfers, changes watched, comparisons that failed, crashes within a turn, cuts, pauses, "
    "deletions of a prefix, frames late, frames lost, frames repeated, holds for readers, ids repeated after a move, "
    "joins, leaves, keys expired, keys moved with a time to live, majorities on disk, pages, replicas closed, "
    "states loaded within a move, states loaded within a transaction, transactions committed, transactions given up, "
    "transactions resolved with keys held, marks expired before their write, marks expired after their write, "
    "runs of ids moved, commits in a thread, versions checked"
)
LATE_SEEDS = {
    "the marks of a batch are judged after its commit": 27,
    "a key that expired before the freeze lives again": 4,
}
"""Where the search for a rare mutant begins. If the worlds change, it only takes longer."""


def test_random_sharded_simulations_keep_the_invariants_and_exercise_each_check() -> None:
    total = Counter[str]()
    for seed in range(36):
        try:
            total += World(seed).run()
        except Exception as error:
            error.add_note(f"replay: python -m tests.sim.shards --seed {seed}")
            raise
    assert [kind for kind in EXERCISED.split(", ") if not total[kind]] == []


def test_simulations_with_damaged_nodes_keep_the_invariants_and_replace_those_nodes() -> None:
    total = sum((World(seed, **damages.PROFILE).run() for seed in range(6)), Counter[str]())
    assert [kind for kind in ("harmless", "found damaged", "joins") if not total[kind]] == []


def test_a_seed_gives_the_same_simulation_in_every_process() -> None:
    other, world = World(2), World(3)
    other.run()
    world.run()
    told = subprocess.check_output(
        [sys.executable, "-m", "tests.sim.shards", "--seed", "3"],
        cwd=Path(__file__).parents[3],
        env={**os.environ, "PYTHONHASHSEED": "1"},
        text=True,
    )
    assert told.split()[-1] == world.fingerprint() != other.fingerprint()


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_the_simulation_detects_the_bug_injected_by_each_mutant(mutant: Mutant) -> None:
    first = LATE_SEEDS.get(mutant.name, 0)
    assert mutant.caught([*range(first, 100), *range(first)]) is not None


def test_each_invariant_has_a_mutant() -> None:
    assert {mutant.rule for mutant in MUTANTS} == set(Rule)
