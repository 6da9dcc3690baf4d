"""Delta debugging: the smallest part, and the smallest plan of a bug that needs one particular fault."""

import asyncio
import random
from pathlib import Path

import pytest
from dkv_harness.chaos.run import Run
from dkv_harness.chaos.shrink import CONFIRMATIONS, WHOLE, Outcome, Shrinker
from dkv_harness.experiment.files import RunFiles
from dkv_harness.faults.plan.plan import Pair
from dkv_harness.history.records import Validity

from tests.harness.chaos.runs import MANIFEST, planned
from tests.harness.fake_system import FakeSystem
from tests.harness.local_checker import LocalChecker
from tests.harness.virtual_time import run


@pytest.mark.slow
def test_a_bug_that_needs_one_kind_of_fault_shrinks_to_that_fault(tmp_path: Path) -> None:
    runs = 0

    def trial(pair: Pair, _: float) -> Outcome:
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
    plan, operations = best.pair
    assert [fault.kind for fault in plan.faults] == ["kill-all"]
    assert plan.clients < pair[0].clients
    assert len(operations) < len(pair[1])
    assert said[-1] == f"{best.name}: failed 4 of 4"


def test_a_plan_that_does_not_fail_again_is_not_shrunk() -> None:
    shrinker = Shrinker(lambda *_: Outcome(False), 3, lambda _: None)
    assert shrinker.shrink(planned(1, "kill")) is None
    assert shrinker.trials == 3 * WHOLE


class Timed:
    """Trials that take their plan's time and ``overhead_s``, on a clock of their own."""

    def __init__(self, fails, overhead_s: float = 4.0) -> None:
        self.now_s, self.durations_s, self._fails, self._overhead_s = 0.0, [], fails, overhead_s

    def __call__(self, pair: Pair, left_s: float) -> Outcome | None:
        self.durations_s.append(pair[0].duration_s)
        outcome = Outcome(self._fails(pair[0]), min(8.0, pair[0].duration_s))
        takes_s = self._overhead_s + (outcome.at_s if outcome.failed else pair[0].duration_s)
        self.now_s += min(takes_s, left_s)
        return outcome if takes_s <= left_s else None

    def shrinker(self, time_s: float) -> Shrinker:
        return Shrinker(self, 2, lambda _: None, time_s, lambda: self.now_s)


@pytest.mark.parametrize("time_s", [30, 60, 90, 200])
def test_shrinking_and_its_confirmation_runs_end_within_the_time_limit(time_s: float) -> None:
    trials = Timed(lambda plan: bool(plan.faults))
    shrinker = trials.shrinker(time_s)
    best = shrinker.shrink(planned(4, "kill,partition", duration_s=25.0), violation_s=8.0)
    assert best is not None
    assert time_s - 30 < trials.now_s < time_s
    assert shrinker.trials == len(trials.durations_s), "a run was begun that could not end in time"
    assert time_s < 200 or best.runs == 2 + CONFIRMATIONS


def test_a_run_cut_off_by_the_time_limit_does_not_count_as_a_trial() -> None:
    shrinker = Timed(lambda _: True, overhead_s=60.0).shrinker(30.0)
    assert (shrinker.shrink(planned(4, "kill", duration_s=25.0)), shrinker.trials) == (None, 0)


@pytest.mark.parametrize(("needs_s", "first_s"), [(0.0, [9.5, 9.5, 9.5]), (20.0, [9.5, 25.0, 25.0])])
def test_shrinking_first_tries_ending_the_plan_just_after_the_violation(needs_s: float, first_s: list[float]) -> None:
    trials = Timed(lambda plan: plan.duration_s > needs_s)
    best = trials.shrinker(10_000).shrink(planned(4, "kill,partition", duration_s=25.0), violation_s=8.0)
    assert trials.durations_s[:3] == first_s
    assert best is not None
    assert best.pair[0].duration_s == first_s[-1]


def test_shrinking_accepts_a_smaller_plan_after_one_failure_if_the_original_rarely_fails() -> None:
    """The whole plan fails at its sixth run, the plan without faults at its second."""
    outcomes = iter([*[False] * 5, True, False, True])
    shrinker = Shrinker(lambda *_: Outcome(next(outcomes, False), 99.0), 2, lambda _: None)
    best = shrinker.shrink(planned(1, "kill"))
    assert best is not None
    assert (best.pair[0].faults, best.tally) == ((), "failed 1 of 5")


def scripted(pair: Pair, whole: str, smaller: dict[int, str]) -> Shrinker:
    """Runs fail at each x of a script. Smaller plans have theirs by their number of clients, and need every fault."""
    scripts = {clients: iter(script) for clients, script in {**smaller, pair[0].clients: whole}.items()}

    def trial(tried: Pair, _: float) -> Outcome:
        return Outcome(tried[0].faults == pair[0].faults and next(scripts[tried[0].clients]) == "x", 99.0)

    return Shrinker(trial, 2, lambda _: None)


@pytest.mark.parametrize(
    ("whole", "smaller", "clients", "tally"),
    [
        ("xx", {3: "xx", 1: "xxxxx"}, 1, "failed 5 of 5"),
        ("xx", {3: "xxxxx", 1: "x."}, 3, "failed 5 of 5"),  # It fails less often.
        ("xx", {3: "xxxxx", 1: "xx..."}, 3, "failed 5 of 5"),  # It was lucky at first.
        ("xxxxx", {3: "xxx.x", 1: "xx..."}, 6, "failed 5 of 5"),
        ("xx...", {3: "xx.x.", 1: "xxx.."}, 1, "failed 3 of 5"),
        ("x.", {3: ".xxxx", 1: ".."}, 3, "failed 4 of 5"),
    ],
)
def test_shrinking_returns_the_smallest_of_the_plans_that_fail_most_often(
    whole: str, smaller: dict[int, str], clients: int, tally: str
) -> None:
    pair = planned(1, "kill")
    best = scripted(pair, whole, smaller).shrink(pair)
    assert best is not None
    assert (best.pair[0].clients, best.tally) == (clients, tally)


def test_shrinking_prefers_a_reliably_failing_plan_to_a_smaller_flaky_one() -> None:
    """It always shows with all six clients and any fault, and else once in five runs."""
    pair, rng = planned(4, "kill,partition", duration_s=25.0, rate=5.0), random.Random(1)

    def is_sure(tried: Pair) -> bool:
        return tried[0].clients == 6 and bool(tried[0].faults)

    for _ in range(30):
        shrinker = Shrinker(lambda tried, _: Outcome(is_sure(tried) or rng.random() < 0.2, 99.0), 2, lambda _: None)
        best = shrinker.shrink(pair)
        assert best is not None
        assert is_sure(best.pair)
        assert best.tally == "failed 5 of 5"
