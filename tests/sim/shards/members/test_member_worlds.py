"""A majority serves in random worlds whose faults outlast joins and leaves, and those worlds find the bugs of 0.13."""

import re
from collections import Counter

import pytest

from tests.sim.shards.members.mutants import MISSED_JOIN, UNSAFE_REMOVAL, first_failure
from tests.sim.shards.members.world import MembersWorld

pytestmark = [pytest.mark.plain, pytest.mark.slow, pytest.mark.timeout(900)]

SEEDS = range(20)
EXERCISED = ("joins", "exits", "hosts lost for good", "faults at a message", "hung disks", "full disks", "partitions")
EXERCISED += ("rolling replacements",)


def test_a_majority_keeps_serving_in_every_random_membership_simulation():
    total = Counter()
    for seed in SEEDS:
        try:
            total += MembersWorld(seed).run()
        except Exception as error:
            error.add_note(f"replay: python -m tests.sim.shards --members --seed {seed}")
            raise
    assert [kind for kind in EXERCISED if not total[kind]] == []


@pytest.mark.parametrize(
    ("mutant", "first_seed", "symptom"),
    [(MISSED_JOIN, 31, "has no leader|serves no read"), (UNSAFE_REMOVAL, 70, "a change costs the majority")],
    ids=["missed join", "unsafe removal"],
)
def test_the_membership_simulation_detects_each_reverted_fix(mutant, first_seed, symptom):
    """The search begins at a seed that is known to fail. If the worlds change, it only takes longer."""
    assert re.search(symptom, first_failure(mutant, range(first_seed, first_seed + 300)))
