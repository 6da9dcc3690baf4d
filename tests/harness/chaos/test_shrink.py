"""Delta debugging: the smallest part, and the smallest plan of a bug that needs one particular fault."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from dkv_harness.chaos.run import Run
from dkv_harness.chaos.shrink import WHOLE, Outcome, Shrinker
from dkv_harness.experiment.files import RunFiles
from dkv_harness.history.records import Validity
from dkv_harness.plan.plan import Pair

from tests.harness.chaos.runs import MANIFEST, planned
from tests.harness.fake_system import FakeSystem
from tests.harness.local_checker import LocalChecker
from tests.harness.virtual_time import run


@pytest.mark.slow
def test_a_bug_that_needs_one_kind_of_fault_is_left_with_that_fault(tmp_path: Path) -> None:
    runs = 0

    def trial(pair: Pair) -> Outcome:
        nonlocal runs
        runs += 1

        async def body() -> Outcome:
            files = RunFiles(tmp_path / str(runs), MANIFEST, *pair)
            clock = asyncio.get_running_loop().time
            target = FakeSystem(5, pair[0].seed, ["forgets"]).target()
            verdict = await Run(target, *pair, files, LocalChecker("register"), lambda _: None, now=clock).run()
            failed = verdict.validity is Validity.INVALID
            return Outcome(failed, verdict.statistics.get("violation_seen_s", pair[0].duration_s))

        return run(body())

    pairs = (planned(seed, "kill-all,partition", duration_s=15.0, rate=30.0) for seed in range(100))
    pair = next(pair for pair in pairs if [fault.kind for fault in pair[0].faults].count("kill-all") == 1)
    assert len(pair[0].faults) >= 3
    said: list[str] = []
    shrinker = Shrinker(trial, 1, said.append)
    best = shrinker.shrink(pair)
    assert best is not None
    plan, operations = best
    assert [fault.kind for fault in plan.faults] == ["kill-all"]
    assert plan.clients < pair[0].clients
    assert len(operations) < len(pair[1])
    assert shrinker.measure(best, 2) == 2
    assert said[-1] == "the smallest plan failed 2 of 2"


@pytest.mark.parametrize(
    ("failures", "chosen", "runs"), [((3, 3, 3), 2, 3), ((3, 3, 1), 1, 6), ((2, 1, 1), 0, 9), ((1, 2, 2), 2, 9)]
)
def test_no_plan_is_handed_over_that_fails_less_than_an_earlier_one(
    failures: tuple[int, ...], chosen: int, runs: int
) -> None:
    outcomes = [iter([True] * count) for count in failures]
    shrinker = Shrinker(lambda pair: Outcome(next(outcomes[pair[0].seed], False)), 1, lambda _: None)
    shrinker.stages = [planned(seed, "", rate=1) for seed in range(3)]
    assert shrinker.surest(3) == (shrinker.stages[chosen], failures[chosen])
    assert shrinker.trials == runs


def test_what_does_not_fail_again_is_not_shrunk() -> None:
    shrinker = Shrinker(lambda _: Outcome(False), 3, lambda _: None)
    assert shrinker.shrink(planned(1, "kill")) is None
    assert shrinker.trials == 3 * WHOLE


def test_when_the_time_is_over_the_best_so_far_counts() -> None:
    left = iter([True] * 4)
    shrinker = Shrinker(lambda _: Outcome(True, 20.0), 1, lambda _: None, lambda: next(left, False))
    pair = planned(4, "kill,partition", duration_s=25.0)
    best = shrinker.shrink(pair)
    assert best is not None
    assert len(best[0].faults) <= len(pair[0].faults)
    assert shrinker.trials == 4


def test_a_candidate_fails_if_one_of_its_runs_does() -> None:
    """The whole plan fails at its sixth run, the plan without faults at its second."""
    outcomes = iter([*[False] * 5, True, False, True])
    shrinker = Shrinker(lambda _: Outcome(next(outcomes, False), 99.0), 2, lambda _: None)
    best = shrinker.shrink(planned(1, "kill"))
    assert best is not None
    assert best[0].faults == ()
