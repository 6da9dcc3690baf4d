"""Whole runs against the fake system, in virtual time: a correct one is valid, each bug is found and explained."""

import asyncio
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, patch

import msgspec
import pytest
from dkv_harness.chaos.run import Progress, Run, TimeoutAfterRecovery
from dkv_harness.errors import HarnessError
from dkv_harness.experiment import checks
from dkv_harness.experiment.files import RunFiles, load_plan, load_verdict
from dkv_harness.experiment.final_phase import FinalPhase
from dkv_harness.experiment.nemesis import Nemesis
from dkv_harness.faults.fault import Fault
from dkv_harness.faults.plan.plan import BESIDE
from dkv_harness.history import files as histories
from dkv_harness.history.records import Validity, Verdict
from dkv_harness.interfaces import NotApplied
from dkv_harness.report import recording, summary

from tests.harness.chaos.runs import MANIFEST, executed, planned
from tests.harness.experiment.planned_faults import fault
from tests.harness.fake_system import FakeClient, FakeSystem
from tests.harness.local_checker import LocalChecker
from tests.harness.virtual_time import run


def failed(verdict: Verdict) -> list[str]:
    return [check.name for check in verdict.checks if check.validity is not Validity.VALID]


@pytest.mark.slow
@pytest.mark.parametrize("workload", ["register", "append", "set", "counter"])
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_a_correct_system_is_valid_under_all_faults_and_workloads(tmp_path: Path, workload: str, seed: int) -> None:
    verdict = executed(tmp_path / "run", planned(seed, "all", workload))
    assert verdict.validity is Validity.VALID, verdict.sentence
    assert failed(verdict) == []
    assert [assumption.sentence for assumption in verdict.assumptions if not assumption.held] == []
    assert verdict.statistics["ok"] > 300


@pytest.mark.slow
def test_a_run_writes_its_plan_and_logs_and_reports_each_phase(tmp_path: Path) -> None:
    pair, shown = planned(4, "kill,partition"), list[Progress]()
    verdict = executed(tmp_path / "run", pair, shown=shown)
    assert load_plan(tmp_path / "run") == pair
    assert load_verdict(tmp_path / "run") == verdict
    history = histories.read(tmp_path / "run" / "history.jsonl")
    assert history.header is not None
    assert history.header.workload == "register"
    assert len(history.events) >= 2 * len(pair[1])
    assert (tmp_path / "run" / "faults.jsonl").read_text().count('"inject"') == len(pair[0].faults)
    assert (tmp_path / "run" / "nodes.jsonl").stat().st_size > 0
    assert {progress.phase for progress in shown} >= {"starting", "chaos", "healing", "judging"}


@pytest.mark.slow
@pytest.mark.parametrize("bugs", [(), ("lost write",)], ids=["whole", "stopped"])
def test_the_report_and_the_verdict_show_the_same_counts(tmp_path: Path, bugs: tuple[str, ...]) -> None:
    """One fault is never begun, as when it waits for its turn until the run is over."""
    plan, operations = planned(2, "all", "append")
    never = Fault(number=99, kind="kill", start_s=0.0, duration_s=0.001, targets=("any",))
    live = Nemesis._run_fault

    async def wait_or_live(nemesis: Nemesis, fault: Fault) -> None:
        await (asyncio.Event().wait() if fault is never else live(nemesis, fault))

    with patch.object(Nemesis, "_run_fault", wait_or_live):
        verdict = executed(tmp_path, (msgspec.structs.replace(plan, faults=(*plan.faults, never)), operations), bugs)
    run = recording.parse("run", {name: (tmp_path / name).read_bytes() for name in recording.FILES})
    figures = {figure.label: figure for figure in summary.figures(run)}
    said = {assumption.name: assumption.sentence for assumption in verdict.assumptions}
    fired, _, due, *_ = said["faults fired"].removeprefix("none failed to fire: ").split()
    undecided = 1 if bugs else 0  # The violation comes while a fault is on.
    assert ("; 1 undecided" in said["faults fired"]) == bool(undecided)
    note = f"{fired} fired, {int(due) - int(fired) - undecided} did not" + ", 1 undecided" * undecided
    assert (figures["faults"].value, figures["faults"].note) == (due, note)
    assert int(due) == len(run.faults) == sum(verdict.statistics["faults"].values())
    assert figures["throughput"].value == f"{said['minimum rate'].split()[0]}/s"
    counts = [f"{verdict.statistics[name]:,}" for name in ("ok", "fail", "info")]
    assert [figures[label].value for label in ("ok", "failed", "unknown")] == counts
    assert not [name for name in summary.particulars(run) if name.endswith("_per_s")]


BUGS = {
    "stale read": ("register", "isolate-leader,pause", "linearizability"),
    "lost write": ("register", "", "linearizability"),
    "lost delete": ("register", "", "linearizability"),
    "twice": ("register", "", "linearizability"),
    "two leaders": ("register", "isolate-leader", "election safety"),
    "diverge": ("register", "", "committed prefix"),
    "crash": ("register", "pause", "crashes"),
    "stuck": ("register", "transfer", "progress"),
    "grudge": ("register", "", "gossip converges"),
}


@pytest.mark.slow
@pytest.mark.parametrize(("bug", "workload", "faults", "check"), [(bug, *case) for bug, case in BUGS.items()])
def test_each_bug_injected_into_the_fake_system_is_found_and_explained(
    tmp_path: Path, bug: str, workload: str, faults: str, check: str
) -> None:
    shown = list[Progress]()
    verdict = executed(tmp_path / "run", planned(2, faults, workload), [bug], shown=shown)
    assert verdict.validity is Validity.INVALID
    found = {violation.name: violation for violation in verdict.checks if violation.validity is Validity.INVALID}
    assert check in found
    assert found[check].sentence
    if check == "linearizability":
        assert shown[-1].violation, "who watches is told what it is"
        assert found[check].key is not None
        assert 1 <= len(found[check].operations) <= 8


@pytest.mark.slow
def test_a_node_killed_after_leaving_the_cluster_is_not_expected_to_return(tmp_path: Path) -> None:
    """Killed in the midst of its leave, which was done: in one of a hundred runs of an unchanged node a false alarm."""
    verdict = executed(tmp_path / "run", planned(2, "add"), ["unheard leave"])
    assert verdict.validity is Validity.VALID, verdict.sentence
    faults = (tmp_path / "run" / "faults.jsonl").read_text()
    assert "not healed: n6 cannot be reached" in faults


@pytest.mark.parametrize("workload", ["append", "set", "counter"])
def test_a_lost_write_is_found_by_every_workload(tmp_path: Path, workload: str) -> None:
    verdict = executed(tmp_path / "run", planned(2, "", workload), ["lost write"])
    assert {"linearizability", "revision order"} & set(failed(verdict))


@pytest.mark.slow
@pytest.mark.parametrize("workload", ["append", "set", "counter"])
def test_a_lost_write_is_also_found_by_the_final_reads(tmp_path: Path, workload: str) -> None:
    verdict = executed(tmp_path / "run", planned(2, "", workload), ["lost write"], keep_going=True)
    assert "acknowledged exactly once" in failed(verdict)


def test_a_violation_ends_the_run_early_unless_keep_going_is_set(tmp_path: Path) -> None:
    shown = list[Progress]()
    verdict = executed(tmp_path / "run", planned(2, ""), ["lost write"], shown=shown)
    assert verdict.statistics["elapsed_s"] < 11.0
    assert shown[-1].phase == "judging"
    assert "reading everything at every node" not in {progress.phase for progress in shown}
    assert 0 <= verdict.statistics["verdict_delay_s"] <= 2.0
    going_on = executed(tmp_path / "on", planned(2, ""), ["lost write"], keep_going=True)
    assert going_on.statistics["elapsed_s"] > 11.0
    assert going_on.validity is Validity.INVALID
    told = [checks.HARM in {check.name for check in each.checks} for each in (verdict, going_on)]
    assert told == [False, True], "faults that were cut short are no second complaint"


@pytest.mark.slow
def test_replaying_a_plan_gives_byte_identical_history_and_fault_logs(tmp_path: Path) -> None:
    executed(tmp_path / "run", planned(5, "all"))
    pair = load_plan(tmp_path / "run")
    executed(tmp_path / "again", pair)
    for name in ("plan.json", "operations.jsonl", "history.jsonl", "faults.jsonl"):
        assert (tmp_path / "run" / name).read_bytes() == (tmp_path / "again" / name).read_bytes(), name


def test_a_run_refuses_a_directory_that_already_holds_a_run(tmp_path: Path) -> None:
    executed(tmp_path, planned(5, "", duration_s=4.0))
    with pytest.raises(HarnessError, match="holds a run already"):
        executed(tmp_path, planned(5, "", duration_s=4.0))


@pytest.mark.slow
def test_a_store_that_never_answers_fails_the_progress_check(tmp_path: Path) -> None:
    pair = planned(1, "", duration_s=4.0)

    async def body() -> Verdict:
        system = FakeSystem(5, 1)
        system.stuck = True
        files = RunFiles(tmp_path / "run", MANIFEST, *pair)
        clock = asyncio.get_running_loop().time
        return await Run(system.target(), *pair, files, LocalChecker("register"), lambda _: None, now=clock).run()

    verdict = run(body())
    assert verdict.validity is Validity.INVALID
    assert "progress" in failed(verdict)


def test_a_controller_can_end_the_clients_before_the_planned_duration(tmp_path: Path) -> None:
    plan, operations = planned(1, "", duration_s=30.0, rate=20.0)
    pair = msgspec.structs.replace(plan, faults=(fault(1, "pause", 2, 1, "n2"),)), operations
    controller = AsyncMock(kinds={})

    async def body() -> Verdict:
        files, clock = RunFiles(tmp_path, MANIFEST, *pair), asyncio.get_running_loop().time
        parts = (files, LocalChecker("register"), lambda _: None)
        return await Run(FakeSystem(5, 1).target(), *pair, *parts, controller=controller, now=clock).run()

    verdict = run(body())
    assert [call[0] for call in controller.mock_calls] == ["begin", "prolong", "end"]
    assert (verdict.validity, verdict.statistics["elapsed_s"] < 10) == (Validity.VALID, True)


def test_the_verdict_is_unknown_if_only_the_final_reads_succeed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reach = FakeClient._reach

    async def refusing(client: FakeClient, *, effect: bool) -> object:
        if not any(progress.phase == "last faults" or progress.elapsed_s > 6 for progress in shown[-1:]):
            raise NotApplied("NO_LEADER", "n1")
        return await reach(client, effect=effect)

    shown = list[Progress]()
    monkeypatch.setattr(FakeClient, "_reach", refusing)
    verdict = executed(tmp_path / "run", planned(1, "", duration_s=6.0), shown=shown)
    assert verdict.statistics["ok"] > 0
    assert (verdict.validity, failed(verdict)) == (Validity.UNKNOWN, [checks.WORK])


@pytest.mark.parametrize(("step", "error"), [("_wait_write", TimeoutError), ("compare", TimeoutAfterRecovery)])
def test_a_timeout_raises_different_errors_before_and_after_the_cluster_has_recovered(
    step, error, tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(FinalPhase, step, lambda _: asyncio.Event().wait())
    with pytest.raises(TimeoutError) as raised:
        executed(tmp_path / "run", planned(1, "", duration_s=3.0), within_s=15)
    assert raised.type is error


def test_a_timed_out_run_has_a_verdict_only_if_it_found_a_violation(tmp_path: Path) -> None:
    with pytest.raises(TimeoutError):
        executed(tmp_path / "sound", planned(2, "kill"), within_s=2)
    verdict = executed(tmp_path / "broken", planned(2, "kill"), ["lost write"], keep_going=True, within_s=11)
    assert verdict.validity is Validity.INVALID
    assert verdict.statistics["elapsed_s"] <= 11


@pytest.mark.parametrize("faults", ["", "kill-leader"])
@pytest.mark.slow
def test_a_verdict_counts_the_operations_faults_and_states_that_the_run_covered(faults: str, tmp_path: Path) -> None:
    pair = planned(2, faults, rate=20)
    statistics = executed(tmp_path, pair).statistics
    covered = statistics["covered"]
    assert sum(covered["operations"].values()) == statistics["ok"]
    assert sum(covered["faults"].values()) == len(pair[0].faults)
    assert bool(covered["states"]["new leader"]) == bool(faults)


def test_the_watch_workload_does_not_count_as_covered_if_a_violation_skipped_its_check(tmp_path: Path) -> None:
    plan, operations = planned(2, "kill")
    plan = msgspec.structs.replace(plan, mix={**plan.mix, BESIDE: ["watch"]})
    with patch("dkv_harness.chaos.side_clients.Watchers.prepare"):
        verdict = executed(
            tmp_path,
            (plan, operations),
            ["lost write"],
            target=lambda system: replace(system.target(), watch=AsyncMock()),
        )
    assert verdict.validity is Validity.INVALID
    assert verdict.statistics["covered"]["workloads"] == {"register": 1, "watch": 0}
