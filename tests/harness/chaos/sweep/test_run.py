"""Whole sweeps of the fake system, in virtual time: what is well is valid, what is not is found, and by which crash."""

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest
from dkv_harness.chaos.sweep import findings
from dkv_harness.chaos.sweep.findings import Crash, End, Finding, agenda, named
from dkv_harness.chaos.sweep.run import Sweep
from dkv_harness.errors import Refused
from dkv_harness.experiment.experiment import Experiment
from dkv_harness.experiment.files import RunFiles
from dkv_harness.faults.plan.drawing import draw
from dkv_harness.history.records import Validity, Verdict
from dkv_harness.workloads.random_clients import WORKLOAD

from tests.harness.chaos.runs import MANIFEST
from tests.harness.fake_system import FakeSystem
from tests.harness.local_checker import LocalChecker
from tests.harness.virtual_time import run

BOTH, WAYS = ("leader", "follower"), ("kill", "power")


class Sleeper(FakeSystem):
    """Its nodes do not wake up again."""

    async def launch(self, names: Sequence[str]) -> None:
        return None


class Hasty(FakeSystem):
    """A node ends by itself, just before it is told of a fault."""

    async def set_links(self, verb, names, cuts, shapes) -> None:
        await super().set_links(verb, names, cuts, shapes)
        if cuts and not self.wrong:
            self.wrong.append("n1 ended with exit code 70 by itself")
            raise Refused("n1 has no process")


def swept(path: Path, crashes: Sequence[Crash], system: FakeSystem) -> tuple[Verdict, list[Finding]]:
    async def elect(leader: str, target: str) -> None:
        system.told.append(f"{leader} to {target}")

    async def body() -> tuple[Verdict, list[Finding]]:
        nodes = len(system.nodes)
        plan, _ = draw(
            seed=0, duration_s=1.0, nodes=nodes, kinds=(), workload=WORKLOAD, clients=1, rate=1.0, system="fake"
        )
        told: list[Finding] = []
        clock, checker = asyncio.get_running_loop().time, LocalChecker(WORKLOAD)
        files = RunFiles(path, MANIFEST, plan, [])
        sweep = Sweep(Experiment(system.target(), plan, files, checker, now=clock), crashes, elect, told.append)
        verdict = await sweep.run()
        assert not system.running, "no process outlives a sweep"
        assert told == sweep.findings
        return verdict, told

    return run(body())


def violated(verdict: Verdict) -> set[str]:
    return {check.name for check in verdict.checks if check.validity is Validity.INVALID}


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [3, 4, 5])
def test_a_sweep_of_a_system_that_loses_no_data_is_valid(tmp_path: Path, nodes: int) -> None:
    system = FakeSystem(nodes)
    verdict, found = swept(tmp_path / "run", agenda((), 8, BOTH, WAYS), system)
    assert verdict.validity is Validity.VALID, verdict.sentence
    assert [finding.end for finding in found] == [End.BACK] * 8
    assert len({finding.node for finding in found}) >= 3, "they take turns"
    assert not system.cuts
    assert not any(node.fault.get("points") for node in system.members.values())


@pytest.mark.slow
def test_a_crash_point_that_is_never_reached_is_named_in_the_verdict(tmp_path: Path) -> None:
    crashes = [named("fsync@1/leader/kill"), named("vote.after_commit@1/follower/power"), named("fsync@2/leader/kill")]
    system = FakeSystem(3)
    system.unmet_points = {"vote.after_commit"}
    verdict, found = swept(tmp_path / "run", crashes, system)
    assert verdict.validity is Validity.UNKNOWN
    assert findings.REACHED in verdict.sentence
    assert "vote.after_commit" in verdict.sentence
    assert [finding.end for finding in found] == [End.BACK, End.NOT_REACHED, End.BACK]
    assert any(" to " in told for told in system.told), "an election was asked for"


def test_a_lost_write_makes_the_sweep_invalid_and_ends_it_early(tmp_path: Path) -> None:
    verdict, found = swept(tmp_path / "run", agenda((), 50, BOTH, WAYS), FakeSystem(3, 0, ["lost write"]))
    assert verdict.validity is Validity.INVALID
    assert violated(verdict) & {"linearizability", "revision order"}
    assert 1 <= len(found) < 50, "a violation ends it"


@pytest.mark.slow
def test_a_crash_sweep_runs_the_same_final_checks_as_a_chaos_run(tmp_path: Path) -> None:
    verdict, _ = swept(tmp_path / "run", agenda((), 1, BOTH, WAYS), FakeSystem(3, 0, ["grudge"]))
    assert violated(verdict) == {"gossip converges"}


@pytest.mark.slow
def test_a_node_that_stays_down_after_its_crash_is_a_violation(tmp_path: Path) -> None:
    verdict, found = swept(tmp_path / "run", agenda((), 3, BOTH, WAYS), Sleeper(3))
    assert (verdict.validity, violated(verdict)) == (Validity.INVALID, {findings.BACK})
    assert [finding.end for finding in found] == [End.NOT_BACK]


def test_a_node_that_exits_before_its_planned_crash_is_a_violation(tmp_path: Path) -> None:
    verdict, found = swept(tmp_path / "run", agenda((), 3, BOTH, WAYS), Hasty(3))
    assert (verdict.validity, violated(verdict)) == (Validity.INVALID, {"crashes"})
    assert [finding.end for finding in found] == [End.BROKEN_OFF]
