"""What every experiment checks, whatever its workload, and what a caller may leave out."""

import asyncio
from collections.abc import Mapping
from pathlib import Path

import pytest
from dkv_harness.errors import Undecided
from dkv_harness.experiment.command import run_to_end
from dkv_harness.experiment.experiment import Experiment
from dkv_harness.experiment.files import RunFiles, load_verdict
from dkv_harness.history.records import Validity, Verdict
from dkv_harness.workloads.random_clients import RandomClients

from tests.harness.chaos.runs import MANIFEST, planned
from tests.harness.fake_system import FakeSystem
from tests.harness.local_checker import LocalChecker
from tests.harness.virtual_time import run

WORK_S = 5.0


def conducted(path: Path, system: FakeSystem, left_out: Mapping[str, str] | None = None) -> Verdict:
    async def workload(experiment: Experiment) -> None:
        shares = {"write": 1.0, "read": 1.0}
        clients = RandomClients(experiment.recorder, experiment.known, system.client, lambda *_: "k", shares, 0.1)
        async with clients.running([1.0]):
            await asyncio.sleep(WORK_S)

    async def body() -> Verdict:
        plan, clock = planned(1, "")[0], asyncio.get_running_loop().time
        files = RunFiles(path, MANIFEST, plan, [])
        experiment = Experiment(system.target(), plan, files, LocalChecker("register"), left_out=left_out, now=clock)
        async with experiment.running():
            async with experiment.observing():
                await experiment.run_workload(workload(experiment))
                await experiment.finish()
            return experiment.verdict()

    return run(body())


def test_an_experiment_runs_all_checks_by_default(tmp_path: Path) -> None:
    verdict = conducted(tmp_path, FakeSystem(3))
    assert verdict.validity is Validity.VALID, verdict.sentence
    assert load_verdict(tmp_path) == verdict
    wanted = {"progress", "equal digests", "gossip converges", "linearizability", "election safety", "revision order"}
    assert {check.name for check in verdict.checks} >= wanted | {"crashes", "something was acknowledged"}
    held = [assumption.name for assumption in verdict.assumptions if assumption.held]
    assert held == ["healthy before", "healthy after", "clients sequential", "testbed awake"]


@pytest.mark.slow
def test_a_skipped_check_is_not_run_and_is_listed_with_its_reason(tmp_path: Path) -> None:
    assert conducted(tmp_path / "all", FakeSystem(3, 0, ["grudge"])).sentence.startswith("gossip converges: ")
    verdict = conducted(tmp_path / "less", FakeSystem(3, 0, ["grudge"]), {"gossip converges": "too slow"})
    assert verdict.sentence == f"{sum(not check.why_not_run for check in verdict.checks)} checks found nothing wrong"
    assert (verdict.checks[-1].name, verdict.checks[-1].detail) == ("gossip converges", {"not applicable": "too slow"})


def test_a_violation_cancels_the_workload_and_freezes_the_nodes(tmp_path: Path) -> None:
    system = FakeSystem(3, 0, ["lost write"])
    verdict = conducted(tmp_path, system)
    assert verdict.validity is Validity.INVALID
    assert verdict.statistics["elapsed_s"] < WORK_S
    assert "progress" not in {check.name for check in verdict.checks}
    assert (system.told, system.running) == (["pause n1,n2,n3"], False)


def test_a_system_that_fails_to_start_is_stopped(tmp_path: Path) -> None:
    class Stuck(FakeSystem):
        async def start(self) -> None:
            await super().start()
            raise Undecided("it does not serve")

    system = Stuck(3)
    with pytest.raises(Undecided):
        conducted(tmp_path, system)
    assert not system.running


def test_a_failure_in_nested_task_groups_ends_a_command_as_the_error_itself() -> None:
    error = Undecided("the checker has died")

    async def work(levels: int) -> None:
        if not levels:
            raise error
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(work(levels - 1))

    with pytest.raises(Undecided) as raised:
        run_to_end(work(3))
    assert raised.value is error


@pytest.mark.parametrize(
    ("message", "error", "is_logged"),
    [
        ("Fatal error on SSL protocol", RuntimeError("unable to perform operation; the handler is closed"), False),
        ("Fatal error on SSL protocol", RuntimeError("another reason"), True),
        ("Future exception was never retrieved", ConnectionResetError(), False),
        ("Future exception was never retrieved", KeyError("n1"), True),
        ("Task exception was never retrieved", ConnectionResetError(), True),
        ("Exception in callback", RuntimeError("the handler is closed"), True),
    ],
)
def test_a_command_logs_every_unhandled_error_except_those_of_a_node_that_dies_during_a_tls_connection(
    message: str, error: Exception, is_logged: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async def work() -> None:
        asyncio.get_running_loop().call_exception_handler({"message": message, "exception": error})

    run_to_end(work())
    logged = [record.getMessage() for record in caplog.records if record.exc_info and record.exc_info[1] is error]
    assert logged == [message] * is_logged


@pytest.mark.parametrize(
    ("nodes", "of_one_node"),
    [(3, set()), (1, {"election safety", "equal digests", "equal voters", "gossip converges"})],
)
def test_a_check_that_had_nothing_to_judge_counts_as_not_run(tmp_path: Path, nodes: int, of_one_node: set[str]) -> None:
    not_run = {check.name for check in conducted(tmp_path, FakeSystem(nodes)).checks if check.why_not_run}
    assert not_run - {"committed prefix"} == {"acknowledged exactly once", "leader completeness", *of_one_node}
