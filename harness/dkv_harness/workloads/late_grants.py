"""``LateGrants`` has many grants of locks under way whenever the plan pauses the leader for longer than a lock lasts.

Only a pause between a grant's commit and its answer makes the answer late, and the plan's clients are rarely there.
Near the end of the pause rivals take the same locks, so a late answer that promises too much overlaps with theirs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import cast

from dkv_harness.faults.process import Pause
from dkv_harness.plan.drawing import OUTLASTING_S
from dkv_harness.plan.plan import Plan
from dkv_harness.system import Client
from dkv_harness.systems.dkv_rough import RoughLockClient

HOLDERS = 64
"""Enough holders, each with a lock of its own, to keep the leader busy with their answers."""
AROUND_S = 0.5
"""The holders renew for this long before and after the pause is due. The rivals come this long before its end."""


class LateGrants:
    """Runs the holders and rivals. ``rough_client`` makes a rough caller of the lock workload."""

    def __init__(self, rough_client: Callable[[float, str], Client], plan: Plan, clock: Callable[[], float]) -> None:
        self._rough_client, self._plan, self._clock = rough_client, plan, clock

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            for fault in self._plan.faults:
                if fault.kind == Pause.name and "leader" in fault.targets and fault.duration_s >= OUTLASTING_S:
                    for name in (f"late-{number}" for number in range(HOLDERS)):
                        group.create_task(self._hold(name, fault.start_s - AROUND_S, 2 * AROUND_S))
                        group.create_task(self._hold(name, fault.end_s - AROUND_S, 0.0))

    async def _hold(self, name: str, start_s: float, duration_s: float) -> None:
        await asyncio.sleep(start_s - self._clock())
        client = cast(RoughLockClient, self._rough_client(self._plan.timeout_s, f"{self._plan.seed} {name} {start_s}"))
        try:
            await client.keep_renewing(name, duration_s)
        finally:
            await client.close()
