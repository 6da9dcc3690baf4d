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
    ("row", "validity"),
    [(Mock(ttl=116.5), "valid"), (Mock(ttl=115.0), "invalid"), (Mock(ttl=None), "invalid"), (None, "invalid")],
    ids=["paused", "ran on", "permanent", "gone"],
)
def test_a_ttl_must_pause_while_all_nodes_are_down(row, validity, monkeypatch):
    """The key is 5 s old, and the nodes were down for 2 s, of which 0.6 s may count."""
    monkeypatch.setattr(idle_phase, "steady_s", Mock(side_effect=[0.0, 5.0]))
    monkeypatch.setattr(IdlePhase, "_inject", AsyncMock())
    monkeypatch.setattr(IdlePhase, "_wait_healthy", AsyncMock())
    client = AsyncMock(get=AsyncMock(return_value=None), get_row=AsyncMock(return_value=row))
    records = [Mock(fault=1, phase=Phase.INJECT, ended_s=1.0, nodes=["n1"]), Mock(fault=1, phase=Phase.HEAL, began_s=3)]
    plan = Mock(faults=(), mix={IDLE_FAULTS: ["kill-all"]})
    system = Mock(session=lambda _: nullcontext(client), nodes=["n1"])
    phase = IdlePhase(system, Mock(clock=lambda: 0.0, plan=plan, faults=records))
    run(phase.after_reads(Mock()))
    assert [check.validity for check in run(phase.finish(Mock()))] == [validity]
    client.delete.assert_awaited_once()
