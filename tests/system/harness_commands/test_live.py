"""The live view sees what happens to real nodes, and when."""

import asyncio
import time
from collections.abc import Callable
from contextlib import aclosing

import pytest
from dkv_harness.live.dashboard import Dashboard
from dkv_harness.live.monitor import dashboards

from dkv.client import Client
from tests.system.testbed import PATIENCE_S, Testbed

pytestmark = pytest.mark.slow


def test_the_live_view_shows_a_period_without_a_leader_after_the_leader_dies(testbed: Testbed) -> None:
    testbed.up(3)
    asyncio.run(watch(testbed))


async def watch(testbed: Testbed) -> None:
    async with aclosing(dashboards(testbed.run_dir)) as shown:

        async def until(condition: Callable[[Dashboard], bool]) -> Dashboard:
            async with asyncio.timeout(PATIENCE_S):
                return await anext(dashboard async for dashboard in shown if condition(dashboard))

        await until(lambda dashboard: dashboard.health == "healthy")
        with Client(testbed.addresses) as client:

            def is_busy(dashboard: Dashboard) -> bool:
                client.set("colour", str(dashboard.at_s))  # again and again: the counters are read when they are read
                return dashboard.traffic.writes.per_s > 0

            busy = await until(is_busy)
        assert busy.traffic.writes.p99_s is not None
        assert {answers.code for route in busy.traffic.routes for answers in route.answers} >= {"200"}
        before = busy.reigns[-1]
        leader = before.leader
        killed_s = testbed.kill([leader])
        after = await until(lambda dashboard: dashboard.reigns[-1].leader != leader)
        seen_s = time.monotonic()
        await until(lambda dashboard: dashboard.disagreements == () and links_up(dashboard, leader) == {True})
    assert [happening.text for happening in after.happenings if happening.kind == "killed"] == [f"{leader} was killed"]
    assert after.reigns[-1].term > before.term
    assert 0 < after.gaps[-1].until_s - after.gaps[-1].since_s < seen_s - killed_s


def links_up(dashboard: Dashboard, without: str) -> set[bool]:
    return {wire.up for wire in dashboard.wires if without not in (wire.source, wire.target)}
