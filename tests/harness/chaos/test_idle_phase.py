"""When a key of the idle phase is overdue, in virtual time."""

import asyncio
from contextlib import nullcontext
from math import inf
from unittest.mock import AsyncMock, Mock

import pytest
from dkv_harness.chaos.idle_phase import IdlePhase
from dkv_harness.faults.plan.plan import IDLE_FAULTS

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
