"""Expiries, takeovers and discoveries count in their own rows, also before they come, and are never a stall."""

import json
from dataclasses import replace

import pytest
from dkv_harness.load.counters.ledger import Ledger, Users, Wait
from dkv_harness.load.verdict.judging import judge

from tests.loadtests.verdict.plans import RESTART, plan_of


def verdict_of(required, *reports, delays=()):
    """Judge a fleet whose flags take 10 ms. A worker has the ``reports`` and the ``delays``."""
    plan = replace(plan_of(required), has_fleet=True, has_our_users=False)
    master, worker = Ledger(0), Ledger(0)
    for ledger in (master, worker):
        ledger.keeps_requests = True
        ledger.require(plan.terms)
    for report in sorted([*((tenth / 10, 0.01, "FLEET", "flag", "") for tenth in range(1, 120)), *reports]):
        worker.note(*report)
    worker.users["worker"] = Users(delays=delays)
    master.add(json.loads(json.dumps(worker.take())))
    master.advance(12)
    return judge(master, RESTART, plan)


@pytest.mark.parametrize("name", ["expiry", "takeover", "discovery"])
def test_what_has_not_come_counts_with_its_delay_so_far_and_only_in_its_own_row(name):
    required = f"{name}.max<6s,max<20ms,stall<20ms,failures=0"
    verdict = verdict_of(required, (3, 0.1, "FLEET", name, ""), delays=[Wait(4, 8, "FLEET", name)])
    assert [finding.held for finding in verdict.findings] == [False, True, True, True]
    assert verdict.findings[0].value == pytest.approx(8, rel=0.001)


@pytest.mark.parametrize(("required", "held"), [("stall<20ms", False), ("stall<20ms,events.failures<=3", True)])
def test_no_event_excuses_an_overdue_expiry_but_a_requirement_can(required, held):
    verdict = verdict_of(required, *((at_s, 15, "FLEET", "expiry", "EXPIRED_LATE") for at_s in (5, 6, 7)))
    assert (verdict.held, verdict.findings[0].held, verdict.costs[1].failed) == (held, True, 3)
    assert "expiry" not in verdict.costs[1].stalls_by_name_ms
