"""The first seeds of each simulator, for the fast tests. The slow tests run more, and check what they exercised.

A run raises if an invariant is broken. Each test also checks that its run did some work.
"""

import logging

import pytest

from tests.sim import conversion
from tests.sim.salvage import Trial
from tests.sim.shards import damages
from tests.sim.shards.members.world import MembersWorld
from tests.sim.shards.world import World as ShardedWorld
from tests.sim.sweep import FAILED, sweep
from tests.sim.world import World

BITS_PER_FLIP = 97
"""The sweep flips one bit in so many."""


@pytest.fixture(autouse=True)
def _without_logs():
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


@pytest.mark.parametrize("seed", range(5))  # The fifth has limited bandwidth.
def test_the_first_seeds_of_the_single_group_simulation_keep_the_invariants(seed):
    assert World(seed).run().total() > 0


@pytest.mark.parametrize("seed", range(3))
def test_the_single_group_simulation_with_damaged_files_keeps_the_invariants(seed):
    assert World(seed, "damage").run().total() > 0


@pytest.mark.plain
@pytest.mark.parametrize("seed", range(3))
def test_the_first_seeds_of_the_sharding_simulation_keep_the_invariants(seed):
    assert ShardedWorld(seed).run().total() > 0


@pytest.mark.plain
def test_the_sharding_simulation_with_damaged_files_keeps_the_invariants():
    assert ShardedWorld(0, **damages.PROFILE).run().total() > 0


@pytest.mark.plain
@pytest.mark.parametrize("seed", range(4))  # Every fourth is sharded.
def test_the_first_seeds_of_the_membership_simulation_keep_the_invariants(seed):
    assert MembersWorld(seed).run().total() > 0


def test_simulated_restores_from_damaged_directories_include_complete_and_partial_restores():
    outcomes = {Trial(seed).run() for seed in range(30)}
    assert outcomes >= {"whole", "entries missing"}


def test_converting_a_stopped_nodes_log_to_the_new_format_keeps_the_invariants():
    seed = conversion.ORIGINS.index("a stopped node")
    assert conversion.run(range(seed, seed + 1)).total() > 0


def test_flipped_bits_in_the_journal_cause_no_violation(tmp_path):
    results = list(sweep(tmp_path, moment="vote", file="journal", way="flipped bit", flips=BITS_PER_FLIP))
    assert results
    assert [result.told for result in results if result.outcome == FAILED] == []
