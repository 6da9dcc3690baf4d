"""Runs with damage against the fake system: it meets a minority only, and whoever does not come back is found."""

import json
from pathlib import Path

import pytest
from dkv_harness.cluster import crashes
from dkv_harness.cluster.crashes import Armed, Life
from dkv_harness.experiment import checks
from dkv_harness.experiment.invariants import DURABLE, Invariants
from dkv_harness.history.records import NodeSample, Validity, Verdict
from msgspec.structs import replace

from tests.harness.chaos.runs import executed, planned
from tests.harness.experiment.planned_faults import fault


def validities(verdict: Verdict) -> dict[str, Validity]:
    return {check.name: check.validity for check in verdict.checks}


def injections(path: Path) -> list[dict[str, object]]:
    records = map(json.loads, (path / "faults.jsonl").read_text().splitlines())
    return [record for record in records if record["phase"] == "inject"]


@pytest.mark.slow
@pytest.mark.parametrize("manner", [(), ("refuses",)])
@pytest.mark.parametrize("seed", [1, 2])
def test_a_run_is_valid_if_damaged_nodes_are_repaired_or_replaced(
    tmp_path: Path, seed: int, manner: tuple[str, ...]
) -> None:
    verdict = executed(tmp_path / "run", planned(seed, "corruption,members,kill", duration_s=30.0, rate=10.0), manner)
    assert verdict.validity is Validity.VALID, verdict.sentence
    assert validities(verdict)[checks.MENDED] is Validity.VALID


@pytest.mark.slow
def test_a_damaged_node_that_never_repairs_itself_is_a_violation(tmp_path: Path) -> None:
    plan, operations = planned(1, "", duration_s=30.0, rate=5.0)
    faults = (fault(1, "flip-bit", 1, 1, "n2"), fault(2, "cut-file", 5, 1, "n3"), fault(3, "remove", 6, 1, "n4"))
    verdict = executed(tmp_path / "run", (replace(plan, faults=faults), operations), ["never mends"])
    assert verdict.sentence.startswith("damage mended: n2 has not caught up as a voter")
    assert "(the testbed flipped a bit); it says: a checksum is wrong" in verdict.sentence
    assert [record.get("fired") for record in injections(tmp_path / "run")] == [None, False, False]


def test_file_damage_and_membership_changes_are_injected_one_after_another(tmp_path: Path) -> None:
    plan, operations = planned(1, "", rate=5.0)
    faults = (fault(1, "remove", 1, 2, "n2"), fault(2, "flip-bit", 1.5, 1, "n3"), fault(3, "leave", 2, 1, "n4"))
    verdict = executed(tmp_path / "run", (replace(plan, faults=faults), operations))
    began_s = [record["began_s"] for record in injections(tmp_path / "run")]
    assert verdict.validity is Validity.VALID, verdict.sentence
    assert began_s == [pytest.approx(at_s, abs=0.5) for at_s in (1.0, 3.3, 4.8)]


def test_damage_is_still_injected_after_node_removals_that_had_no_effect(tmp_path: Path) -> None:
    plan, operations = planned(1, "", duration_s=20.0, rate=5.0)
    faults = (fault(1, "purge", 1, 3, "all"), fault(2, "lose-file", 8, 1, "any"))
    executed(tmp_path / "run", (replace(plan, nodes=3, faults=faults), operations))
    assert [record.get("fired") for record in injections(tmp_path / "run")] == [None, None]


def test_a_damage_fault_that_changed_no_file_counts_as_not_fired(tmp_path: Path) -> None:
    verdict = executed(tmp_path / "run", planned(1, "corruption", rate=5.0), ["no files"])
    assert {record["fired"] for record in injections(tmp_path / "run")} == {False}
    assert verdict.validity is Validity.UNKNOWN
    assert checks.MENDED not in validities(verdict)


@pytest.mark.parametrize(("identity", "violated"), [("n1.a", True), ("n1.b", False)])
def test_only_a_node_with_a_new_identity_may_restart_with_term_and_log_at_zero(identity: str, violated: bool) -> None:
    invariants = Invariants()
    before = NodeSample(time_s=0, node="n1", process="running", role="follower", term=3, commit=9, last=9)
    invariants.feed(replace(before, identity="n1.a"), 1)
    invariants.feed(replace(before, identity=identity, term=0, commit=0, last=0), 1)
    assert (DURABLE in invariants.violations, bool(invariants.violations)) == (violated, violated)


@pytest.mark.parametrize(("start", "excused"), [(0, False), (10, True), (20, True), (30, False)])
def test_the_exit_of_a_damaged_node_does_not_count_as_a_crash_until_the_node_is_replaced(
    start: int, excused: bool
) -> None:
    armed = [Armed("n1", 10, crashes.DAMAGE), Armed("n2", 0, crashes.DAMAGE), Armed("n1", 30, crashes.REPLACED)]
    told = list(crashes.sentences(Life("n1", start, start + 10, 2), b"", armed, crashes.dkv_sign))
    assert told == ([] if excused else ["n1 ended with exit code 2 by itself"])
