"""Random worlds: whatever happens, nothing acknowledged is lost, no read is stale, and peace brings agreement."""

import logging
import multiprocessing
import os
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest

import dkv
from tests.sim.mutants import MUTANTS, Mutant, caught_by
from tests.sim.world import World

SEEDS = 100 if dkv.FORM == "compiled" else 20
"""A seed is the same world in both forms (``.ci/compiled`` compares them), so the faster form runs the long series."""
CHUNK = 10
WORKERS = 2
SHORT_SEEDS = (1, 0)
"""Two worlds that take little time."""
FEW_SEEDS = 10
"""The rules about the commit are missed in the first world already; ten leave room for changes of the worlds."""


def failures(first: int, count: int) -> list[str]:
    """How each failing world of these is told."""
    logging.disable(logging.CRITICAL)
    told = []
    for seed in range(first, first + count):
        try:
            World(seed).run()
        except Exception as error:
            told.append(f"seed {seed}: {type(error).__name__}: {error}\n  replay: python -m tests.sim --seed {seed}")
    return told


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_every_random_simulation_keeps_the_raft_invariants() -> None:
    # Spawned, because a fork would copy whatever threads the tests before this one have left behind.
    context = multiprocessing.get_context("spawn")
    firsts = range(0, SEEDS, CHUNK)
    # With less priority than the tests of real processes that may run beside it.
    with ProcessPoolExecutor(WORKERS, mp_context=context, initializer=os.nice, initargs=(10,)) as pool:
        told = [line for lines in pool.map(failures, firsts, [CHUNK] * len(firsts)) for line in lines]
    assert not told, "\n".join(told)


def story_of(seed: int) -> str:
    """One world's fingerprint. One world at a time: the library has one clock a process."""
    logging.disable(logging.CRITICAL)
    try:
        world = World(seed)
        world.run()
    finally:
        logging.disable(logging.NOTSET)
    return world.fingerprint()


@pytest.mark.slow
def test_a_seed_gives_the_same_simulation_in_every_run_and_process() -> None:
    seed, other_seed = SHORT_SEEDS
    fingerprint = story_of(seed)
    assert story_of(other_seed) != fingerprint
    assert story_of(seed) == fingerprint
    for hash_seed in ("1", "2"):
        elsewhere = subprocess.run(
            [sys.executable, "-m", "tests.sim", "--seed", str(seed)],
            cwd=Path(__file__).parents[2],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        )
        assert elsewhere.stdout.split()[-1] == fingerprint


@pytest.mark.parametrize(
    "mutant", [one for one in MUTANTS if one.rule.endswith("the commit")], ids=lambda one: one.rule
)
@pytest.mark.plain
@pytest.mark.slow
def test_the_simulation_detects_mutants_that_acknowledge_before_their_disk_commit(mutant: Mutant) -> None:
    logging.disable(logging.CRITICAL)
    try:
        assert caught_by(mutant, 0, FEW_SEEDS) is not None
    finally:
        logging.disable(logging.NOTSET)


@pytest.mark.parametrize("mutant", [one for one in MUTANTS if "mark" in one.rule], ids=lambda one: one.rule)
@pytest.mark.plain
@pytest.mark.slow
def test_the_simulation_detects_deduplication_bugs_that_occur_when_the_request_id_table_is_full(mutant: Mutant) -> None:
    logging.disable(logging.CRITICAL)
    try:
        assert any(caught_by(mutant, seed, 1) for seed in range(3, 12 * FEW_SEEDS, 12))  # The smallest table.
    finally:
        logging.disable(logging.NOTSET)


@pytest.mark.plain
@pytest.mark.slow
def test_the_simulation_detects_a_mutant_that_sends_beyond_its_replication_window() -> None:
    (mutant,) = (one for one in MUTANTS if one.rule.endswith("the window"))
    found = (caught_by(mutant, seed, 1) for seed in range(4, 10 * FEW_SEEDS, 5))  # The worlds with limited links.
    assert "beyond its window" in next(filter(None, found))[1]
