"""Damage to the files of a minority loses nothing, in random worlds and in stories, and each rule is needed."""

import logging
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from dkv.raft.contracts import Damaged
from tests.sim import damage_stories
from tests.sim.corruption import WAYS
from tests.sim.damage_mutants import RULES, Rule
from tests.sim.truth import Violation
from tests.sim.world import World

SEEDS = 15
EXERCISED = (*WAYS, "harmless", "mended", "starts beside a laggard", "crashes within the files", "foreign checkpoints")


@pytest.fixture(autouse=True)
def _without_logs() -> Iterator[None]:
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


@pytest.mark.slow
def test_simulations_with_damaged_files_keep_their_invariants() -> None:
    total = Counter[str]()
    for seed in range(SEEDS):
        try:
            total += World(seed, "damage").run()
        except Exception as error:
            error.add_note(f"replay: python -m tests.sim --kind damage --seed {seed}")
            raise
    assert [kind for kind in EXERCISED if not total[kind]] == []
    assert total["harmless"] + total["mended"] == sum(total[way] for way in WAYS)


@pytest.mark.slow
def test_a_seed_gives_the_same_simulation_in_every_process() -> None:
    world = World(3, "damage")
    world.run()
    told = subprocess.check_output(
        [sys.executable, "-m", "tests.sim", "--kind", "damage", "--seed", "3"],
        cwd=Path(__file__).parents[2],
        env={**os.environ, "PYTHONHASHSEED": "1"},
        text=True,
    )
    assert told.split()[-1] == world.fingerprint()


def test_finding_damage_that_the_simulation_did_not_inject_is_a_violation() -> None:
    world = World(0, "damage")
    me = world.founders[0]
    world.crash(me)
    world.disks[me].directory.files.damage("journal", None)
    with pytest.raises(Violation, match="taken a crash for damage") as raised:
        world.start(me)
    assert isinstance(raised.value.__cause__, Damaged)


def test_a_flipped_journal_bit_is_harmless_even_if_a_lagging_node_starts_first() -> None:
    assert not damage_stories.one_bad_bit(in_segment=False)


def test_a_node_with_a_damaged_log_segment_is_replaced_without_electing_a_lagging_node() -> None:
    assert damage_stories.one_bad_bit(in_segment=True)


def test_the_leader_detects_a_data_directory_restored_from_an_old_copy() -> None:
    assert damage_stories.put_back()


def test_the_leader_detects_a_data_directory_restored_from_an_old_copy_with_a_longer_log() -> None:
    assert damage_stories.put_back_to_a_longer_log()


def test_losing_a_new_log_segment_is_harmless_if_the_journal_does_not_refer_to_it_yet() -> None:
    assert damage_stories.segment_lost_within_a_roll() > 0


@pytest.mark.slow
@pytest.mark.plain
@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.name)
def test_the_simulation_fails_if_any_damage_detection_rule_is_disabled(rule: Rule) -> None:
    assert rule.missed() is not None
