"""The liveness check in the plans of dkv 0.13, on the fake system in virtual time."""

import asyncio
from unittest.mock import Mock

from dkv_harness.chaos import liveness
from dkv_harness.faults.fault import UNTIL_SERVED, Fault
from dkv_harness.faults.plan.drawing import draw
from msgspec.structs import replace

from tests.harness.chaos.runs import executed
from tests.harness.fake_system import FakeSystem

ISOLATED_LEADER = [("isolate-leader", "leader")]
COMPLETE_FAILURES = [("kill", "leader"), ("pause", "leader"), *ISOLATED_LEADER, ("isolate-follower", "follower")]


def checked(path, faults, target=FakeSystem.target):
    options = {"seed": 1, "nodes": 3, "kinds": (), "workload": "register", "clients": 2, "rate": 5, "system": "fake"}
    plan, operations = draw(duration_s=5 * len(faults), **options)
    lasting = {"duration_s": 2.5, "parameters": {UNTIL_SERVED: True}}
    planned = tuple(
        Fault(number=place + 1, kind=kind, start_s=0.5 + 5 * place, targets=(role,), **lasting)
        for place, (kind, role) in enumerate(faults)
    )
    plan = replace(plan, faults=planned, mix=plan.mix | {"every_s": 5.0})
    verdict = executed(path, (plan, operations), target=target)
    return next(check for check in verdict.checks if check.name == liveness.NAME)


def without_failover(system):
    elect = system._elect
    system._elect = lambda: None if system.cuts else elect()
    return system.target()


def overloaded(system):
    survey = system.survey

    async def slow_survey(**options):
        await asyncio.sleep(4 if system.cuts else 0)
        return await survey(**options)

    system.survey = slow_survey
    return without_failover(system)


def test_a_healthy_system_passes_the_liveness_check_for_each_fault(tmp_path):
    assert checked(tmp_path, COMPLETE_FAILURES).detail == {"faults": len(COMPLETE_FAILURES)}


def test_a_majority_that_serves_only_after_the_fault_is_healed_violates_liveness(tmp_path):
    check = checked(tmp_path, ISOLATED_LEADER, without_failover)
    assert check.validity == "invalid"
    assert check.time_s < 1
    assert "write liveness" in check.last_operations[-1]


def test_an_overloaded_machine_skips_the_liveness_check(tmp_path):
    assert "not responsive" in checked(tmp_path, ISOLATED_LEADER, overloaded).why_not_run


def test_the_liveness_check_is_skipped_if_the_run_stopped_before_it():
    (check,) = liveness.Liveness(Mock(target=Mock(recovery_s=20))).online_checks()
    assert check.why_not_run == "no fault lasted until its check"
