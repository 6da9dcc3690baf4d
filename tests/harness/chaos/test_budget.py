"""``chaos --budget`` from its options to its summary. The plans are real; running them is faked, in virtual time."""

import json
import os
import shlex
import sys
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock
from xml.etree import ElementTree

import pytest
from click.testing import CliRunner, Result
from dkv_harness.chaos import commands, execution
from dkv_harness.chaos.run import TimeoutAfterRecovery
from dkv_harness.checker import pipelines
from dkv_harness.cli.chaos import chaos
from dkv_harness.cluster.configuration.roster import Node, Roster
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.experiment import checks
from dkv_harness.experiment.files import RunFiles
from dkv_harness.experiment.node_settings import settings_of
from dkv_harness.faults.catalog import KINDS
from dkv_harness.faults.fault import ClusterShape
from dkv_harness.faults.plan import operations
from dkv_harness.faults.plan.drawing import fits
from dkv_harness.faults.plan.plan import HISTORY_CHANGES, IDLE_FAULTS, ROUGH_EVERY, Pair, Plan
from dkv_harness.faults.plan.workloads import WORKLOADS
from dkv_harness.history.records import Assumption, Check, Validity, Verdict
from dkv_harness.systems import Ability, Adapter

from tests.harness.chaos.runs import MANIFEST

UNDECIDED = [checks.acknowledged(0)]
CRASH = [checks.crashes(["n1 ended by signal 11"])]
POSSIBLE_KINDS = {name for name, kind in KINDS.items() if kind.family not in ("clients", "resets")}


class Store(Adapter):
    operations = ("read", "write", "cas")
    nodes_max = 3

    def command(self, node, nodes): ...

    async def connect(self, node, nodes): ...


class SlowToRecover(Store):
    recovery_s = 90.0


class Electing(SlowToRecover):
    elects_by_majority = True


class Damageable(Store):
    abilities = Store.abilities | {Ability.DAMAGE}


@dataclass
class Machine:
    """A machine without namespaces or FUSE. ``found`` and ``overhead_s`` take a run's number, from 1."""

    out: Path
    found: Callable[[int], list[Check]] = lambda _: []
    overhead_s: Callable[[int], float] = lambda _: 6.0
    cut_off: type[TimeoutError] = TimeoutAfterRecovery
    idle_kind: str = ""
    now_s: float = 0.0
    plans: list[Plan] = field(default_factory=list)
    settings: list[execution.Setting] = field(default_factory=list)

    def chaos(self, options: str) -> Result:
        return CliRunner().invoke(chaos, [*shlex.split(options), "--out", str(self.out)])

    def execute(self, pair: Pair, path: Path, setting: execution.Setting) -> Verdict:
        plan = pair[0]
        self.plans.append(plan)
        self.settings.append(setting)
        needed_s = plan.duration_s + self.overhead_s(len(self.plans))
        self.now_s += min(needed_s, setting.within_s)
        if needed_s > setting.within_s:
            raise self.cut_off
        faults = {kind: int(kind != self.idle_kind) for kind in plan.kinds}
        covered = {"workloads": dict.fromkeys(plan.workloads, 1), "faults": faults, "promises": {"kept": 2, "idle": 0}}
        slow = Assumption(name="minimum rate", held=False, sentence="only 3 a second")
        statistics = {"ok": 9, "elapsed_s": plan.duration_s, "covered": covered}
        verdict = checks.verdict(self.found(len(self.plans)), [slow], statistics)
        recorded = {name: getattr(setting, name) for name in ("cluster", "network", "backups", "fingerprint")}
        files = RunFiles(path, replace(MANIFEST, command=shlex.join(sys.argv), **recorded), *pair)
        node = Node("n1", "", "", commands=(("./store", str(files.cluster / "cluster.json")),))
        RunDir(files.cluster).save(Roster(("store",), (node,), next_number=2, offset=0))
        files.verdict(verdict)
        files.close()
        return verdict

    @property
    def kinds(self) -> Counter[str]:
        return Counter(kind for plan in self.plans for kind in {fault.kind for fault in plan.faults})

    @property
    def summary(self) -> str:
        return (self.out / "summary.md").read_text()


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    machine = Machine(Path("runs"))
    monkeypatch.setattr(execution, "execute", machine.execute)
    for module in ("chaos.commands", "cli.chaos"):
        monkeypatch.setattr(f"dkv_harness.{module}.time", SimpleNamespace(monotonic=lambda: machine.now_s))
    monkeypatch.setattr(commands, "obstacle", lambda: "nft is not installed")
    monkeypatch.setattr(commands.mounts, "obstacle", lambda: "there is no /dev/fuse")
    monkeypatch.setattr(execution.reports, "write", lambda run: (run / "report.html").touch())
    # The remaining two only save time.
    monkeypatch.setattr(operations, "operations", lambda *_: [])
    monkeypatch.setattr(execution, "fingerprint", partial(_of_adapters_only, execution.fingerprint))
    return machine


def _of_adapters_only(fingerprint: Callable[..., str], adapter: Adapter | None, command: str | None) -> str:
    return fingerprint(adapter, command) if adapter else "dkv"


@pytest.mark.slow
def test_a_ten_minute_budget_covers_nine_tenths_of_the_fault_kinds_on_average(machine: Machine) -> None:
    left_out = []
    for seed in range(1, 9):
        machine.out = Path(f"runs-{seed}")
        machine.plans.clear()
        machine.chaos(f"--budget 10m --seed {seed}")
        left_out.append(len(POSSIBLE_KINDS.difference(*(plan.kinds for plan in machine.plans))))
    assert sum(left_out) / len(left_out) <= len(POSSIBLE_KINDS) / 10


@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.slow
def test_a_ten_minute_budget_covers_every_workload_and_varies_the_clusters(machine: Machine, seed: int) -> None:
    assert machine.chaos(f"--budget 10m --seed {seed}").exit_code == 0
    assert 560 < machine.now_s <= 600
    assert set(machine.kinds) <= POSSIBLE_KINDS
    assert 1 / 4 < sum(plan.duration_s + 6 for plan in machine.plans if plan.episodes) / machine.now_s <= 0.5
    assert max(count for kind, count in machine.kinds.items() if kind != "move-slots") <= 5
    assert {name for plan in machine.plans for name in plan.workloads} == set(WORKLOADS)
    assert {plan.nodes for plan in machine.plans} == {3, 4, 5}
    assert len({plan.rate for plan in machine.plans if not plan.episodes}) == 4
    with_owners = [plan for plan in machine.plans if "owners" in plan.workloads]
    assert 1 / 3 < len(with_owners) / len(machine.plans) < 2 / 3
    assert all(plan.tries_once(1) == (plan.workload != "lock") for plan in with_owners)
    assert {IDLE_FAULTS in plan.mix for plan in machine.plans} == {True, False}
    assert any("kill-all" in plan.mix.get(IDLE_FAULTS, ()) for plan in machine.plans)
    assert {ROUGH_EVERY in plan.mix for plan in machine.plans} == {True, False}
    for option in ("tls", "tokens", "layout", "production", "round_trip_s", "flush_s"):
        assert len({getattr(setting.cluster, option) for setting in machine.settings}) > 1
    for plan in machine.plans:
        for place, fault in enumerate(plan.faults):
            assert fits(fault, plan.faults[:place], ClusterShape(plan.nodes))
            assert fault.end_s < plan.duration_s


@pytest.mark.slow
def test_services_get_a_fifth_of_a_budget_at_most_with_few_faults_and_both_lengths_of_history(machine: Machine) -> None:
    machine.chaos("--budget 10m --seed 1")
    plans = [plan for plan in machine.plans if "service" in plan.workloads]
    assert [HISTORY_CHANGES in plan.mix for plan in plans] == [False, True]
    assert sum(plan.duration_s + 6 for plan in plans) <= 600 / 5
    assert all(len(plan.faults) == 2 and set(plan.kinds) <= {"kill", "pause", "isolate-leader"} for plan in plans)
    assert [HISTORY_CHANGES in settings_of(plans[1], command) for command in (None, "old")] == [True, False]


@pytest.mark.slow
@pytest.mark.parametrize("overhead_s", [6.0, 15.0])
def test_a_ten_minute_budget_has_one_whole_run_that_fails_replies_and_no_nodes(machine: Machine, overhead_s) -> None:
    machine.overhead_s = lambda _: overhead_s
    machine.chaos("--budget 10m --seed 1")
    plans = [plan for plan in machine.plans if "replies" in plan.workloads]
    assert [(plan.duration_s, plan.faults) for plan in plans] == [(47, ())]


def test_a_budget_for_the_replies_workload_runs_nothing_else(machine: Machine) -> None:
    machine.chaos("--budget 2m --seed 1 --workload replies")
    assert {plan.workloads for plan in machine.plans} == {("replies",)}


@pytest.mark.parametrize(
    ("options", "kinds"),
    [
        ("2m --workload replies", set()),
        ("2m --workload replies --faults none", set()),
        ("2m --workload replies --faults kill-leader,one-way", {"kill-leader", "one-way"}),
        ("10m --faults kill-leader", set()),
    ],
)
def test_replies_fail_beside_faults_of_the_nodes_only_if_both_were_asked_for(machine: Machine, options, kinds) -> None:
    machine.chaos(f"--seed 1 --budget {options}")
    plans = [plan for plan in machine.plans if "replies" in plan.workloads]
    assert plans
    assert {fault.kind for plan in plans for fault in plan.faults} == kinds


def test_a_budget_for_the_service_workload_runs_nothing_else(machine: Machine) -> None:
    machine.chaos("--budget 2m --seed 1 --workload service")
    assert {(plan.workloads, len(plan.faults)) for plan in machine.plans} == {(("service",), 2)}


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.slow
def test_a_two_minute_budget_covers_the_common_faults(machine: Machine, seed: int) -> None:
    machine.chaos(f"--budget 2m --seed {seed}")
    assert {"kill", "pause", "isolate-leader", "power-loss", "add", "leave"} <= set(machine.kinds)


@pytest.mark.parametrize("seed", range(1, 7))
def test_storage_damage_is_planned_for_the_journal_then_a_segment_then_a_checkpoint(
    machine: Machine, seed: int
) -> None:
    machine.chaos(f"--budget 5m --seed {seed}")
    faults = machine.plans[4].faults
    damaged = [fault.parameters["preferred"] for fault in faults if "preferred" in fault.parameters]
    assert damaged[:3] == ["journal", "segment-", "checkpoint"]


def test_a_fault_kind_that_does_not_fire_is_planned_again_a_limited_number_of_times(machine: Machine) -> None:
    machine.idle_kind = "kill"
    machine.chaos("--budget 3m --seed 1")
    assert 2 <= machine.kinds["kill"] <= 3
    assert "faults kill: planned, but not seen to fire" in machine.summary


def test_options_given_explicitly_stay_fixed_in_all_runs_of_a_time_budget(machine: Machine) -> None:
    given = "--nodes 5 --groups 1 --workload register --rate 300 --time 9 --faults pause --tls --backups 0"
    machine.chaos(f"--budget 2m {given} --setting keep_entries=7")
    plans = {(p.nodes, p.workloads, p.rate, p.duration_s, p.settings["keep_entries"]) for p in machine.plans}
    assert plans == {(5, ("register", "owners"), 300, 9, 7), (5, ("register",), 300, 9, 7)}
    assert {(each.cluster.layout.groups, each.cluster.tls, each.backups) for each in machine.settings} == {(1, True, 0)}
    assert {KINDS[kind].family for kind in machine.kinds} == {"pause"}
    assert not any(ROUGH_EVERY in plan.mix for plan in machine.plans)


@pytest.mark.parametrize(
    ("given", "delays_s"), [("--round-trip 1ms --flush 0", (0.001, 0)), ("--node-command old", (0, 0))]
)
def test_network_and_disk_delays_stay_fixed_if_given_explicitly_or_with_a_custom_node_command(
    machine: Machine, given: str, delays_s
) -> None:
    machine.chaos(f"--budget 2m --seed 1 --time 3 --faults kill {given}")
    assert {(each.cluster.round_trip_s, each.cluster.flush_s) for each in machine.settings} == {delays_s}


def test_the_summary_of_a_passing_run_lists_which_guarantees_were_checked_and_which_were_not(machine: Machine) -> None:
    machine.chaos("--budget 70s --seed 1")
    checked, _, left_out = machine.summary.partition("Left out:")
    assert "| promises checked | kept 4 |" in checked
    assert 'promises "idle": not checked' in left_out
    assert "limits and quotas" in left_out


@pytest.mark.parametrize(
    ("options", "durations_s"),
    [
        ("--budget 3m", [47]),
        ("--budget 3m --time 30", [30]),
        ("--budget 3m --episodes", [47, 47, 44]),
        ("--budget 3m --nodes 2", []),
        ("--budget 3m --groups 2 --replicas 2", []),
        ("--budget 3m --lasting 1s", []),
        ("--budget 3m --workload lock", []),
        ("--budget 3m --faults delay", []),
        (f"--budget 4m --system {__name__}:Electing", [47]),
        (f"--budget 3m --system {__name__}:Store", []),
    ],
)
def test_the_options_determine_the_number_and_duration_of_step_by_step_fault_runs(
    machine: Machine, options: str, durations_s: list[float]
) -> None:
    assert machine.chaos(f"{options} --seed 1").exit_code == 0
    assert [plan.duration_s for plan in machine.plans if plan.episodes] == durations_s


def test_step_by_step_fault_runs_use_the_given_faults_node_count_rate_and_settings(machine: Machine) -> None:
    machine.chaos("--budget 3m --seed 1 --faults kill,pause --nodes 4 --rate 9 --setting keep_entries=7")
    (plan,) = (plan for plan in machine.plans if plan.episodes)
    assert (plan.kinds, plan.nodes, plan.rate, plan.settings["keep_entries"]) == (("kill", "pause"), 4, 9, 7)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("--nodes 2", "three nodes"),
        ("--budget 1m --faults delay", "add kill, pause or isolate"),
        ("--every 1s", "combined with --every"),
        (f"--system {__name__}:Store", "elects_by_majority"),
    ],
)
def test_the_episodes_option_is_refused_together_with_incompatible_options(
    machine: Machine, options: str, reason: str
) -> None:
    refused = machine.chaos(f"--episodes {options}")
    assert refused.exit_code != 0
    assert reason in refused.output
    assert not machine.plans


@pytest.mark.parametrize(("adapter", "why"), [("Store", "the adapter"), ("Electing", "it needs a run with episodes")])
def test_the_summary_says_why_liveness_during_faults_was_not_checked(machine: Machine, adapter: str, why: str) -> None:
    assert "liveness during faults" in machine.chaos(f"--budget 1m --system {__name__}:{adapter}").stdout
    assert f'check "liveness during faults": {why}' in machine.summary


def test_passing_output_ends_with_totals_untested_items_and_the_summary_path(machine: Machine) -> None:
    machine.found = lambda _: [checks.crashes([])]
    machine.idle_kind = "pause"
    lines = machine.chaos("--budget 10m --seed 1").stdout.rpartition("\n\n")[2].splitlines()
    assert len(lines) <= 12
    assert max(map(len, lines[:-2])) <= 120
    assert "operations succeeded. Faults that were seen to take effect: " in lines[1]
    assert any(line.startswith("Untested kinds of fault") for line in lines)
    assert lines[-2:] == [f"  {machine.out / 'summary.md'}", "PASSED"]
    assert f'"crashes" in {len(machine.plans)} runs' in machine.summary


def test_a_budget_with_five_replicas_uses_clusters_of_five_nodes(machine: Machine) -> None:
    machine.chaos("--budget 1m --seed 1 --replicas 5")
    assert {plan.nodes for plan in machine.plans} == {5}


def test_a_workload_that_never_gets_an_answer_leaves_the_overall_result_undecided(machine: Machine) -> None:
    unanswered = Check(name=pipelines.NAME, validity=Validity.UNKNOWN, sentence="no pipeline was answered")
    machine.found = lambda _: [unanswered] if "pipeline" in machine.plans[-1].workloads else []
    assert machine.chaos("--budget 4m --seed 1 --groups 1").exit_code == 2


@pytest.mark.parametrize(
    ("options", "idle_runs", "code"),
    [
        ("--budget 3m --workload service", 2, 0),
        ("--budget 3m --workload service", 99, 2),
        ("--budget 1m --workload service --time 5", 99, 2),
        ("--budget 12m --groups 1", 99, 2),
        ("--budget 5m --groups 1 --time 5", 99, 0),
    ],
)
def test_a_budget_is_undecided_only_if_no_service_checked_a_promise_although_it_had_the_time(
    machine: Machine, options: str, idle_runs: int, code: int
) -> None:
    idle = Check(name="services", validity=Validity.UNKNOWN, sentence="no promise was checked")

    def found(_: int) -> list[Check]:
        runs = sum("service" in plan.workloads for plan in machine.plans)
        return [idle] if "service" in machine.plans[-1].workloads and runs <= idle_runs else []

    machine.found = found
    assert machine.chaos(f"{options} --seed 1").exit_code == code
    assert "services: no promise was checked" in machine.summary


def test_a_plan_that_cannot_fit_into_memory_is_refused(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commands, "memory_bytes", lambda: 2**30)
    refused = machine.chaos("--time 24h --rate 300 --faults none")
    assert (refused.exit_code, machine.plans) == (64, [])
    assert "25,920,000 operations" in refused.output


def test_the_cluster_size_is_raised_to_the_minimum_that_a_requested_fault_needs(machine: Machine) -> None:
    assert machine.chaos("--budget 1m --faults split-vote,move-slots").exit_code == 0
    assert {plan.nodes for plan in machine.plans} == {5}
    assert "it takes 5 nodes" in machine.chaos("--budget 1m --faults split-vote --nodes 3").output


@pytest.mark.parametrize(("adapter", "more"), [("Store", set()), ("Damageable", {"corruption"})])
def test_runs_against_another_store_use_only_the_features_that_its_adapter_supports(
    machine: Machine, adapter: str, more: set[str]
) -> None:
    assert machine.chaos(f"--budget 3m --seed 1 --system {__name__}:{adapter}").exit_code == 0
    assert {plan.workload for plan in machine.plans} == {"register", "write", "append", "set", "counter"}
    assert {KINDS[kind].family for kind in machine.kinds} == {"kill", "pause", "slow", *more}
    assert "power (all): there is no /dev/fuse" in machine.summary


def test_a_time_budget_that_is_too_short_is_refused_with_the_required_minimum(machine: Machine) -> None:
    refused = machine.chaos("--budget 20s --time 12")
    assert (refused.exit_code, machine.plans) == (64, [])
    assert machine.chaos(f"--budget {refused.output.split()[-1]} --time 12").exit_code == 0


def test_a_series_of_runs_stops_at_a_new_violation_but_not_at_a_known_one(machine: Machine) -> None:
    Path("known.toml").write_text('[[known]]\nname = "old"\nchecks = ["crashes"]\nsentence = "signal 11"\n')
    machine.found = lambda run: CRASH if run == 1 else [checks.crashes(["n2 logged: panic"])]
    done = machine.chaos("--budget 10m --seed 7 --known known.toml")
    assert (done.exit_code, len(machine.plans)) == (1, 2)
    assert done.stdout.splitlines()[-5:] == [
        "FAILED",
        "Seed 7002, with a new violation: crashes: n2 logged: panic",
        "  runs/seed-7002/report.html",
        "  dkv-harness chaos --replay runs/seed-7002 --reruns 10",
        "  dkv-harness chaos --shrink runs/seed-7002",
    ]


@pytest.mark.parametrize(("undecided", "code"), [({1}, 0), ({1, 2}, 2)])
def test_an_undecided_run_is_tried_once_more_at_a_lower_rate(machine: Machine, undecided: set[int], code: int) -> None:
    machine.found = lambda run: UNDECIDED if run in undecided else []
    assert machine.chaos("--budget 2m --seed 1").exit_code == code
    first, second, third, *_ = machine.plans
    assert first.faults == second.faults != third.faults
    assert second.rate < first.rate
    assert "the first try of seed 1001" in machine.summary


@pytest.mark.parametrize(("budget_s", "endless", "code"), [(70, 1, 2), (70, 2, 0), (600, 2, 2)])
def test_a_run_cut_off_by_the_end_of_the_budget_is_reported_as_having_no_verdict(
    machine: Machine, budget_s: int, endless: int, code: int
) -> None:
    machine.overhead_s = lambda run: 1e6 if run == endless else 6
    assert machine.chaos(f"--budget {budget_s} --seed 1").exit_code == code
    assert machine.now_s <= budget_s
    assert "the budget ended before its verdict" in machine.summary
    assert ("Seed 1002 was started, but has no verdict." in machine.summary) == (code == 0)
    cases = ElementTree.parse(machine.out / "junit.xml").findall("testcase")
    assert len(cases) == endless
    assert [each.tag for each in cases[-1]] == ["error" if code else "skipped"]


@pytest.mark.parametrize("endless", [2, 3], ids=["first try", "second try"])
def test_the_result_is_undecided_if_time_runs_out_before_the_last_cluster_recovers(
    machine: Machine, endless: int
) -> None:
    machine.cut_off = TimeoutError
    machine.found = lambda run: UNDECIDED if run == 2 else []
    machine.overhead_s = lambda run: 1e6 if run == endless else 6
    done = machine.chaos("--budget 80s --seed 1 --time 10")
    assert (done.exit_code, len(machine.plans)) == (2, endless)
    assert "not seen to recover" in done.stdout.partition("FAILED")[2]
    assert machine.now_s <= 80


@pytest.mark.parametrize(("system", "recovery_s"), [("dkv", 20), (f"{__name__}:SlowToRecover", 90)])
def test_another_run_starts_only_if_its_recovery_time_fits_in_the_budget(
    machine: Machine, system: str, recovery_s: float
) -> None:
    machine.found = lambda run: UNDECIDED if run % 2 == 0 else []
    assert machine.chaos(f"--budget 3m --seed 1 --system {system}").exit_code == 0
    assert len(machine.plans) > 1
    for plan, setting in zip(machine.plans, machine.settings, strict=True):
        assert setting.within_s > plan.duration_s + recovery_s


def test_a_violation_in_a_retry_is_reported_with_the_retrys_folder(machine: Machine) -> None:
    machine.found = lambda run: UNDECIDED if run == 1 else CRASH
    assert machine.chaos("--budget 2m --seed 1").exit_code == 1
    assert "seed-1001-again" in machine.summary
    assert "seed-1001-again" in (machine.out / "junit.xml").read_text()


def test_an_interrupted_series_of_runs_exits_with_130_and_writes_a_summary(machine: Machine) -> None:
    machine.found = Mock(side_effect=[[], KeyboardInterrupt, KeyboardInterrupt])
    assert machine.chaos("--budget 10m --seed 1").exit_code == 130
    assert "Spent 0:52 of a budget of 10:00, with --seed 1.\n- The command was interrupted." in machine.summary
    assert machine.chaos("--budget 10m --seed 2").exit_code == 130
    assert "1 valid" not in machine.summary
    assert not ElementTree.parse(machine.out / "junit.xml").findall("testcase")


def test_rerunning_with_the_printed_seed_reuses_the_results_of_finished_runs(machine: Machine) -> None:
    first = json.loads(machine.chaos("--budget 70s -o json").stdout.splitlines()[-1])
    again = json.loads(machine.chaos(f"--budget 70s -o json --seed {first['budget_seed']}").stdout.splitlines()[-1])
    assert again["valid"] > again["kept"] == first["valid"] == 2


def test_the_summary_reports_missing_tools_and_unmet_assumptions_even_if_all_runs_pass(machine: Machine) -> None:
    done = machine.chaos(f"--seeds 1 --time 6 --system {__name__}:Store")
    assert done.exit_code == 0
    for text in (done.stderr, machine.summary):
        (line,) = (line for line in text.splitlines() if "nft is not installed" in line)
        assert "partition-halves" in line
    assert "| 1 | minimum rate: only 3 a second |" in machine.summary


@pytest.mark.parametrize("named", ["--node-command ./store", ""], ids=["by the user", "only in the command line"])
def test_a_stored_verdict_is_reused_only_while_the_node_program_is_unchanged(machine: Machine, named: str) -> None:
    program = Path("store")
    program.touch(0o755)
    options = f"--seeds 1 --time 6 --system {__name__}:Store {named}"
    machine.found = lambda run: CRASH if run == 1 else []
    assert [machine.chaos(options).exit_code for _ in range(2)] == [1, 1]
    assert "Skipped: 1 seed" in machine.summary
    program.write_text("mended")
    assert machine.chaos(options).exit_code == 0
    assert "Skipped" not in machine.summary
    assert len([*machine.out.glob("seed-1-before-*/verdict.json")]) == 1
    assert machine.chaos(options).exit_code == 0
    assert "Skipped: 1 seed" in machine.summary


def test_the_output_folder_can_be_reused_after_the_node_program_has_changed(machine: Machine) -> None:
    program = Path("store")
    program.touch(0o755)
    options = f"--budget 70s --seed 1 --system {__name__}:Store --node-command ./store"
    machine.found = lambda run: CRASH if run == 2 else []
    assert machine.chaos(options).exit_code == 1
    program.write_text("mended")
    machine.idle_kind = "kill"
    assert machine.chaos(options).exit_code == 0
    assert machine.plans[1].faults != machine.plans[3].faults
    assert len([*machine.out.glob("seed-1002-before-*/verdict.json")]) == 1
    assert "holds a run with other options" in machine.chaos(f"{options} --rate 9").output


def run_episodes_as_an_older_version(machine: Machine, monkeypatch: pytest.MonkeyPatch, options: str) -> Result:
    """Run a series with another fingerprint and without small limits, as version 0.14 did."""
    with monkeypatch.context() as older:
        older.setattr(execution, "fingerprint", lambda *_: "an older dkv")
        older.setattr(commands, "small_limits", lambda *_, **__: {})
        return machine.chaos(f"--episodes {options}")


@pytest.mark.parametrize("options", ["--seeds 1 --time 6", "--budget 70s --seed 1"])
def test_the_episodes_option_can_reuse_an_output_folder_of_an_older_version(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, options: str
) -> None:
    machine.found = lambda run: CRASH if run == 1 else []
    assert run_episodes_as_an_older_version(machine, monkeypatch, options).exit_code == 1
    done = machine.chaos(f"--episodes {options}")
    assert done.exit_code == 0, done.output
    assert machine.plans[0].episodes.limits == {} != machine.plans[1].episodes.limits
    assert len([*machine.out.glob("seed-*-before-*/verdict.json")]) == 1


@pytest.mark.parametrize("other", ["--time 7", "--nodes 5", "--rate 9", "--tls"])
def test_an_output_folder_of_an_older_version_is_refused_if_the_options_differ(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, other: str
) -> None:
    assert run_episodes_as_an_older_version(machine, monkeypatch, "--seeds 1 --time 6").exit_code == 0
    assert "holds a run with other options" in machine.chaos(f"--episodes --seeds 1 --time 6 {other}").output


@pytest.mark.parametrize(
    ("before", "now", "is_refused"),
    [
        ("--faults kill,isolate-leader --seeds 1", "--seeds 1-2 --faults=kill,isolate-leader", False),
        ("--seeds 1", "--seeds 1 --faults kill,isolate-leader", True),
        ("--seeds 1 --faults kill,pause", "--seeds 1 --faults kill,isolate-leader", True),
    ],
)
def test_an_output_folder_of_an_older_version_is_refused_if_the_faults_differ(
    machine, monkeypatch, before, now, is_refused
):
    monkeypatch.setattr("sys.argv", ["dkv-harness", "chaos", "--episodes", *before.split()])
    assert run_episodes_as_an_older_version(machine, monkeypatch, f"--time 6 {before}").exit_code == 0
    monkeypatch.setattr("sys.argv", ["dkv-harness", "chaos", *now.split(), "--episodes"])
    assert ("holds a run with other options" in machine.chaos(f"--episodes --time 6 {now}").output) is is_refused


def test_the_time_budget_includes_the_time_spent_before_entering_the_network_namespace(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    inherited = {}

    def enter_namespace(_: list[str]) -> None:
        inherited.update(os.environ)
        machine.now_s += 10
        raise SystemExit

    monkeypatch.setattr(commands, "is_inside", lambda: False)
    monkeypatch.setattr(commands, "enter_namespace", enter_namespace)
    machine.chaos("--budget 1m --network kernel")
    machine.overhead_s = lambda _: 1e6
    CliRunner().invoke(chaos, ["--budget", "1m"], env=inherited)
    assert 50 < machine.now_s <= 60


@pytest.mark.parametrize(
    ("workload", "trial", "refusal"),
    [
        ("register", "Client/set", "--trial is for a run of the workload replies"),
        ("replies", "x", "no trial is called"),
    ],
)
def test_a_trial_is_repeated_only_from_a_run_that_has_it(machine: Machine, workload, trial, refusal) -> None:
    assert "give that run's directory to --replay" in machine.chaos(f"--workload {workload} --trial {trial}").output
    machine.chaos(f"--workload {workload} --faults none --seeds 1")
    refused = machine.chaos(f"--replay runs/seed-1 --trial {trial}")
    assert (refused.exit_code, refusal in refused.output, len(machine.plans)) == (64, True, 1)
