"""``dkv restore`` over drawn damages, and the mutants of its rules."""

from collections import Counter

import pytest

from tests.sim.damage_mutants import Rule
from tests.sim.salvage import KINDS, Trial
from tests.sim.salvage_mutants import RULES

SEEDS = 300


@pytest.mark.slow
def test_a_restore_from_damaged_files_gives_a_valid_history_and_reports_missing_entries() -> None:
    trials = [Trial(seed) for seed in range(SEEDS)]
    outcomes = Counter(trial.run() for trial in trials)
    assert {trial.kind for trial in trials} == set(KINDS)
    assert outcomes.keys() == {"whole", "entries missing", "end in doubt", "refused"}


def test_rows_that_a_snapshot_has_replaced_are_not_restored_from_a_log_without_its_state_row() -> None:
    assert Trial(471).run() == "end in doubt"


@pytest.mark.slow
@pytest.mark.plain
@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.name)
def test_the_simulation_fails_if_any_restore_rule_is_disabled(rule: Rule) -> None:
    assert rule.missed() is not None
