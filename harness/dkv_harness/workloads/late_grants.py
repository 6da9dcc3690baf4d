"""``LateGrants`` has many grants of locks under way whenever the plan pauses the leader for longer than a lock lasts.

Only a pause between a grant's commit and its answer makes the answer late, and the plan's clients are rarely there.
Near the end of the pause rivals take the same locks, so a late answer that promises too much overlaps with theirs.

Other holders, the *askers*, have locks that outlast the pause. They ask for them again and give up, while a follower
with their requests becomes the leader.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import cast

from dkv_harness.faults.kinds.process import Pause
from dkv_harness.faults.plan.drawing import OUTLASTING_S
from dkv_harness.faults.plan.plan import Plan
from dkv_harness.interfaces import Client
from dkv_harness.systems.clients.dkv_rough import RoughLockClient
from dkv_harness.workloads.side_client import RunContext, SideClient

HOLDERS = 64
"""Enough holders, each with a lock of its own, to keep the leader busy with their answers."""
ASKERS = 32
"""Enough that some give up in the very moment in which their node takes over."""
AROUND_S = 0.5
"""The holders renew for this long before and after the pause is due. The rivals come this long before its end."""


class LateGrants(SideClient):
    """Runs the holders, rivals and askers. ``rough_client`` makes a rough caller of the lock workload."""

    def __init__(self, rough_client: Callable[[float, str], Client], plan: Plan, clock: Callable[[], float]) -> None:
        self._rough_client = rough_client
        self._plan = plan
        self._clock = clock

    async def run(self, context: RunContext) -> None:
        renew = RoughLockClient.keep_renewing
        ask = RoughLockClient.keep_asking
        async with asyncio.TaskGroup() as group:
            for fault in self._plan.faults:
                if fault.kind == Pause.name and "leader" in fault.targets and fault.duration_s >= OUTLASTING_S:
                    for name in (f"late-{number}" for number in range(HOLDERS)):
                        group.create_task(self._hold(renew, name, fault.start_s - AROUND_S, 2 * AROUND_S))
                        group.create_task(self._hold(renew, name, fault.end_s - AROUND_S, 0.0))
                    lead_s = 2 * AROUND_S
                    for name in (f"asked-{fault.number}-{number}" for number in range(ASKERS)):
                        group.create_task(self._hold(ask, name, fault.start_s - lead_s, lead_s + OUTLASTING_S))

    async def _hold(
        self,
        keep: Callable[[RoughLockClient, str, float], Awaitable[None]],
        name: str,
        start_s: float,
        duration_s: float,
    ) -> None:
        await asyncio.sleep(start_s - self._clock())
        client = cast(RoughLockClient, self._rough_client(self._plan.timeout_s, f"{self._plan.seed} {name} {start_s}"))
        try:
            await keep(client, name, duration_s)
        finally:
            await client.close()
