"""Which plans a mutant gets in the blind measurement, and what counts as found."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from tests.harness.chaos.runs import planned
from tests.zoo import blind
from tests.zoo.held_out import HELD_OUT
from tests.zoo.mutants import MUTANTS
from tests.zoo.trials import Laboratory, Outcome


def test_a_mutant_gets_its_likeliest_plans_until_it_is_found() -> None:
    runs = [
        blind.SoundRun(Path(), planned(seed, "", workload, rate=1)[0], {kind: 1})
        for seed, (workload, kind) in enumerate([("register", "pause"), ("store", "pause"), ("bank", "kill-all")])
    ]
    mutants = [MUTANTS["log-tail-lost"], MUTANTS["txn-wrong-branch"]]
    done = []
    for mutant, run in blind.due(mutants, runs, done, tries=2):
        outcome = Outcome.INVALID if run.plan.workload == "store" else Outcome.UNKNOWN
        done.append(msgspec.structs.replace(Laboratory("", Path(), 1).blank(mutant, run.plan.seed), outcome=outcome))
    assert [trial.seed for trial in done] == [2, 1, 0]
    assert not [*blind.due(mutants, runs, done, tries=2)]
    assert [*blind.due(mutants, runs, done, tries=3)] == [(mutants[0], runs[1])]
    assert blind.scores(done)[0].startswith("The zoo: 1 of ")
    assert "found, 1 missed" in blind.scores(done)[0]


@pytest.mark.plain
@pytest.mark.parametrize("name", HELD_OUT)
def test_a_held_out_mutant_fits_the_source(name: str) -> None:
    (patch,) = HELD_OUT[name].patches
    assert patch.replacement() is not getattr(patch.owner, patch.name)
