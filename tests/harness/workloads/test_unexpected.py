"""What the workloads that go on after an error make of it, in virtual time."""

import asyncio
from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest
from dkv_harness.chaos.shard_audit import ShardAudit
from dkv_harness.workloads.counts import Counts
from dkv_harness.workloads.kept_keys import KeptKeys
from dkv_harness.workloads.mirrors import Mirrors

from dkv.errors import BadRequest, Compacted, NoLeader
from tests.harness.virtual_time import run

PLAN = Mock(seed=1, duration_s=1.0)


async def counting(system, clock):
    counts = Counts(system, PLAN, clock)
    await counts._repeat(("count/step", "transaction", lambda client: client.batch([])))
    return counts


async def mirroring(system, clock):
    mirrors = Mirrors(system, PLAN, clock, is_sharded=False)
    mirrors._mirrors = {"mirror 1": Mock()}
    await mirrors.run(Mock())
    return mirrors


async def marking(system, clock):
    audit = ShardAudit(system, Mock(), clock, PLAN.duration_s)
    async with system.session() as client:
        await audit._write(client)
    return audit


async def keeping(system, clock):
    kept = KeptKeys(system, PLAN, clock)
    kept._is_kept = True
    await kept.run(Mock())
    return kept


@pytest.mark.parametrize("work", [counting, mirroring, marking, keeping])
@pytest.mark.parametrize(
    ("error", "is_violation", "is_counted"),
    [(NoLeader(""), False, False), (Compacted(""), False, True), (BadRequest(""), True, False)],
)
def test_only_an_outage_goes_unmentioned(work, error, is_violation, is_counted):
    async def worked():
        now = asyncio.get_running_loop().time
        began_s = now()
        client = Mock(batch=AsyncMock(side_effect=error))
        client.txn().then().commit = client.batch
        system = Mock(session=lambda *_: nullcontext(client))
        return await work(system, lambda: now() - began_s)

    client = run(worked())
    violations = [check for check in client.online_checks() if check.validity == "invalid"]
    assert bool(violations) == is_violation
    assert all(f"  {check.key}  " in check.last_operations[-1] for check in violations)
    assert bool(client.exercised().inconclusive) == is_counted
