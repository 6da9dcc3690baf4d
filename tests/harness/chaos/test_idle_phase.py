"""When a key of the idle phase is overdue, in virtual time."""

import asyncio
from contextlib import nullcontext
from math import inf
from unittest.mock import AsyncMock, Mock

import pytest
from dkv_harness.chaos import idle_phase
from dkv_harness.chaos.idle_phase import IdlePhase
from dkv_harness.faults.plan.plan import IDLE_FAULTS
from dkv_harness.history.records import Phase

from dkv.errors import BadRequest, Forbidden, NoLeader
from tests.harness.virtual_time import run


async def checked(expires_after_s, latency_s):
    clock = asyncio.get_running_loop().time
    expires_s = clock() + expires_after_s

    async def get(key):
        await asyncio.sleep(latency_s)
        return "" if clock() < expires_s else None

    system = Mock(session=lambda _: nullcontext(AsyncMock(get=get)))
    phase = IdlePhase(system, Mock(clock=clock, world=AsyncMock(), plan=Mock(faults=(), mix={IDLE_FAULTS: []})))
    await phase.after_reads(Mock())
    (check,) = await phase.finish(Mock())
    return "left out" if check.why_not_run else check.validity


@pytest.mark.parametrize(
    ("expires_after_s", "latency_s", "result"),
    [(0.6, 0.01, "valid"), (8, 0.01, "valid"), (inf, 0.01, "invalid"), (inf, 1, "left out")],
)
def test_the_check_fails_if_a_key_expires_too_late_on_an_idle_cluster(expires_after_s, latency_s, result):
    assert run(checked(expires_after_s, latency_s)) == result


@pytest.mark.parametrize(
    ("left_s", "terms", "validity"),
    [
        pytest.param(114.0, 1, "valid", id="paused"),
        pytest.param(117.9, 1, "valid", id="a second more"),
        pytest.param(118.9, 2, "valid", id="a second more for each leader"),
        pytest.param(112.9, 1, "invalid", id="ran on, and got a second more"),
        pytest.param(119.9, 2, "invalid", id="began again"),
        pytest.param(None, 1, "invalid", id="permanent"),
        pytest.param(0.0, 1, "invalid", id="gone"),
    ],
)
def test_a_ttl_pauses_while_all_nodes_are_down_and_goes_on_from_there(left_s, terms, validity, monkeypatch):
    """The key was 3 s old at the restart and is 8 s old now. The nodes were down for 2 s, of which 0.6 s may count."""
    monkeypatch.setattr(idle_phase, "steady_s", Mock(side_effect=[0.0, 3.0, 8.0]))
    monkeypatch.setattr(IdlePhase, "_inject", AsyncMock())
    monkeypatch.setattr(IdlePhase, "_wait_healthy", AsyncMock())
    monkeypatch.setattr(IdlePhase, "_term", AsyncMock(side_effect=[4, 4 + terms]))
    rows = [Mock(ttl=117.0), None if left_s == 0 else Mock(ttl=left_s)]
    client = AsyncMock(get=AsyncMock(return_value=None), get_row=AsyncMock(side_effect=rows))
    records = [Mock(fault=1, phase=Phase.INJECT, ended_s=1.0, nodes=["n1"]), Mock(fault=1, phase=Phase.HEAL, began_s=3)]
    plan = Mock(faults=(), mix={IDLE_FAULTS: ["kill-all"]})
    system = Mock(session=lambda _: nullcontext(client), nodes=["n1"])
    phase = IdlePhase(system, Mock(clock=lambda: 0.0, plan=plan, faults=records))
    run(phase.after_reads(Mock()))
    assert [check.validity for check in run(phase.finish(Mock()))] == [validity]
    client.delete.assert_awaited_once()


@pytest.mark.parametrize(
    ("error", "result", "counted"),
    [
        (NoLeader(""), "left out", {"outage (idle phase)": 1}),
        (Forbidden(""), "left out", {"FORBIDDEN (idle phase)": 1}),
        (BadRequest(""), "invalid", {}),
    ],
)
def test_an_error_is_counted_or_is_a_violation(error, result, counted):
    system = Mock(session=lambda _: nullcontext(AsyncMock(set=AsyncMock(side_effect=error))))
    phase = IdlePhase(system, Mock(clock=lambda: 0.0, plan=Mock(faults=(), mix={IDLE_FAULTS: []})))
    run(phase.after_reads(Mock()))
    (check,) = run(phase.finish(Mock()))
    assert ("left out" if check.why_not_run else check.validity, phase.exercised().inconclusive) == (result, counted)
