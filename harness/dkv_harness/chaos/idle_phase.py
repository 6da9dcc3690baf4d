"""``IdlePhase`` checks that keys expire in a cluster to which nobody writes.

Keys expire by dkv's replicated clock, which advances with every write and otherwise by a timer. So under load, a
stopped timer goes unnoticed. Such timers tend to stop when a node's Raft role changes. To test that, the phase may also
depose the leader while a key is about to expire, and then make the same node the leader again. It may also
restart all nodes, which must neither stop that timer nor cost a key any of its TTL.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from functools import partial

from dkv.client import AsyncClient, DkvError, Set
from dkv_harness.errors import HarnessError
from dkv_harness.experiment import assumptions, checks
from dkv_harness.experiment.experiment import Experiment
from dkv_harness.experiment.nemesis import Nemesis
from dkv_harness.faults.fault import Fault
from dkv_harness.faults.kinds.membership import retry_refused
from dkv_harness.faults.kinds.process import KillAll
from dkv_harness.faults.plan.plan import IDLE_FAULTS
from dkv_harness.history.records import Check, Phase, Validity
from dkv_harness.runtime.awake_clock import steady_s
from dkv_harness.systems.supervised.dkv import DkvSystem
from dkv_harness.workloads.owners.model.lifetime import ROUNDING_S, Lifetime
from dkv_harness.workloads.side_client import RunContext, SideClient

NAME = "expiry while idle"
TTL_S = 0.6
STAGGERED_TTLS_S = (0.3, 0.6, 0.9, 1.2, 1.5)
"""The times to live of the keys that are written before the leader is isolated.

They are staggered so that one key expires while the isolated node still leads, even if the fault is injected late.
"""
FAULT_S = 2.0
"""How long the leader is isolated, which is long enough for it to step down."""
GRACE_S = 4.0
"""The extra time by which a key may expire late, in addition to what ``Lifetime`` allows.

A key expires only when the cluster commits a log entry. The check sees only that reads succeed, and reads can succeed
while commits are still stalled.
"""
WAIT_S_MAX = 20.0
"""The maximum wait for a key to expire. After this time, the check gives up on that key without a verdict.

The limit is reached only if reads are slow or fail.
"""
POLL_S = 0.1
LASTING_KEY = "idle/lasting"
LASTING_TTL_S = 120.0
"""The TTL of a key that outlasts a restart of all nodes, even on a slow machine."""
RESTART_S_MAX = 60.0
"""The longest wait for restarted nodes. If they are still unhealthy then, the run's later checks say so."""
LEADERLESS_S = 0.6
"""How long a TTL keeps running without a leader, according to the manual."""


class IdlePhase(SideClient):
    """Checks that keys expire in a cluster that gets no writes.

    It runs after the run's final reads. In the list of side clients, it must come after all those that still write at
    that stage.
    """

    def __init__(self, system: DkvSystem, experiment: Experiment) -> None:
        self._system = system
        self._experiment = experiment
        self._expired = 0
        self._violation: Check | None = None

    async def after_reads(self, context: RunContext) -> None:
        context.announce("checking expiry in the idle cluster")
        experiment = self._experiment
        leader = experiment.world.survey.claimant
        first_number = max((fault.number for fault in experiment.plan.faults), default=0) + 1
        async with self._system.session(self._system.nodes) as client:
            for number, kind in enumerate(experiment.plan.mix[IDLE_FAULTS], first_number):
                if kind == KillAll.name:
                    await self._restart_all(client, number)
                    continue
                with suppress(DkvError):
                    await client.batch([Set(f"idle/{ttl_s}", "", ttl=ttl_s) for ttl_s in STAGGERED_TTLS_S])
                    await self._inject(number, kind, leader)
                    await self._await_expiry(client, f"idle/{TTL_S}")
                with suppress(HarnessError):
                    await retry_refused(experiment.world, partial(self._system.transfer, leader))
            with suppress(DkvError):
                await client.set("idle/last", "", ttl=TTL_S)
                await self._await_expiry(client, "idle/last")

    async def finish(self, context: RunContext) -> list[Check]:
        if self._violation is not None:
            return [self._violation]
        if not self._expired:
            return [checks.not_applicable(NAME, "requests to the idle cluster were too slow, or failed")]
        return [Check(name=NAME, validity=Validity.VALID, detail={"keys": self._expired})]

    async def _restart_all(self, client: AsyncClient, number: int) -> None:
        """Check that a TTL pauses while all nodes are down, and that it runs again afterwards."""
        sent_s = steady_s()  # Unlike the run's clock, this one goes on while the testbed is suspended, as TTLs do.
        with suppress(DkvError):
            await client.batch([Set(LASTING_KEY, "", ttl=LASTING_TTL_S), Set("idle/brief", "", ttl=TTL_S)])
            await self._inject(number, KillAll.name, "all")
            await self._wait_healthy()
            await self._await_expiry(client, "idle/brief")
            row = await client.get_row(LASTING_KEY, "strong", meta=True)
            self._expect_left(0.0 if row is None else row.ttl, steady_s() - sent_s, self._down_s(number))
        give_up_s = self._experiment.clock() + WAIT_S_MAX
        while self._experiment.clock() < give_up_s:  # A key with a TTL would keep the Raft log growing.
            with suppress(DkvError):
                await client.delete(LASTING_KEY)
                return
            await asyncio.sleep(POLL_S)

    async def _wait_healthy(self) -> None:
        experiment = self._experiment
        give_up_s = experiment.clock() + RESTART_S_MAX
        while experiment.clock() < give_up_s:
            await experiment.world.poll()
            if assumptions.healthy(NAME, experiment.world.survey).held:
                return
            await asyncio.sleep(POLL_S)

    def _down_s(self, number: int) -> float:
        """Return how long the fault of this number has certainly kept all nodes down."""
        records = {record.phase: record for record in self._experiment.faults if record.fault == number}
        killed = records.get(Phase.INJECT)
        healed = records.get(Phase.HEAL)
        if killed is None or healed is None or set(killed.nodes) != set(self._system.nodes):
            return 0.0
        return healed.began_s - killed.ended_s

    def _expect_left(self, left_s: float | None, age_s: float, down_s: float) -> None:
        """Judge the TTL that the lasting key has left, which is None if it has become permanent."""
        least_s = LASTING_TTL_S - age_s + max(down_s - LEADERLESS_S, 0.0) - ROUNDING_S
        if self._violation is None and (left_s is None or left_s < least_s):
            sentence = (
                f"key {LASTING_KEY!r} got a TTL of {LASTING_TTL_S:g} s {age_s:.1f} s ago, and all nodes were down for "
                f"{down_s:.1f} s of that; it must have at least {least_s:.1f} s left, but its TTL is {left_s}"
            )
            time_s = self._experiment.clock()
            self._violation = Check(
                name=NAME, validity=Validity.INVALID, sentence=sentence, key=LASTING_KEY, time_s=time_s
            )

    async def _inject(self, number: int, kind: str, node: str) -> None:
        experiment = self._experiment
        fault = Fault(number=number, kind=kind, start_s=experiment.clock(), duration_s=FAULT_S, targets=(node,))
        await Nemesis(experiment.world, experiment.plan.seed, experiment.clock, experiment.record_fault).run([fault])

    async def _await_expiry(self, client: AsyncClient, key: str) -> None:
        clock = self._experiment.clock
        began_s = clock()
        lifetime = Lifetime(TTL_S + GRACE_S, began_s, clocks_right_until_s=math.inf)
        while self._violation is None and (sent_s := clock()) < began_s + WAIT_S_MAX:
            if await client.get(key) is None:
                self._expired += 1
                return
            if lifetime.note_alive(sent_s, clock()) and lifetime.most_left_s < 0:
                await self._report(key, began_s)
            await asyncio.sleep(POLL_S)

    async def _report(self, key: str, began_s: float) -> None:
        waited_s = self._experiment.clock() - began_s
        world = self._experiment.world
        await world.poll()
        sentence = (
            f"key {key!r} has a TTL of {TTL_S:g} s, but still exists after {waited_s:.1f} s without writes; "
            f"the leader is {world.survey.claimant or 'unknown'}"
        )
        self._violation = Check(name=NAME, validity=Validity.INVALID, sentence=sentence, key=key, time_s=began_s)
