"""``LateGrants`` tests that a leader which was paused does not give out lock leases that overlap with newer ones.

The risk is a grant that commits just before the pause and is answered only after it. The ordinary clients rarely hit
that moment. So whenever the plan pauses the leader for longer than a lock's TTL, many extra clients keep grants in
flight. Near the end of the pause, competing clients take the same locks. If a late answer promises too long a lease, it
overlaps with their leases.

A second group of clients holds locks that outlast the pause. They keep requesting their own locks again and abandoning
those requests, while the follower that received the requests becomes the leader.
"""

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
"""The number of lock holders, each with its own lock. It is enough to keep the leader busy answering their renewals."""
ASKERS = 32
"""The number of lock holders that repeatedly request their own lock again and then abandon that request.

With this many, some abandon a request at the very moment when their node becomes the leader.
"""
AROUND_S = 0.5
"""The margin around a planned pause of the leader.

Lock holders keep renewing their locks from AROUND_S before the pause starts until AROUND_S after it starts. Competing
clients request those locks AROUND_S before the pause ends.
"""


class LateGrants(SideClient):
    """Runs the clients that hold, renew and compete for locks around each long pause of the leader.

    ``rough_client`` makes a ``RoughLockClient``, the lock workload's raw HTTP client.
    """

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
