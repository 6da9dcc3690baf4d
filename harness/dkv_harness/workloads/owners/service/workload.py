"""``Services`` runs the script of a service for both Python clients at once, and reports the result as one check."""

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from dkv.client import AsyncClient, Client
from dkv_harness.faults.plan.plan import Plan
from dkv_harness.faults.plan.workloads import SERVICE
from dkv_harness.history.records import Check, Validity, declare_check
from dkv_harness.systems.supervised.dkv import DkvSystem
from dkv_harness.workloads.owners.model.promises import ServicePromise, Tally
from dkv_harness.workloads.owners.scripted import Scripted, cast_for
from dkv_harness.workloads.owners.scripts.script import Script
from dkv_harness.workloads.owners.service.followers import STATES
from dkv_harness.workloads.owners.service.script import Stage, serve
from dkv_harness.workloads.owners.wire import request
from dkv_harness.workloads.side_client import Exercised, RunContext

PREFIX = "service/"
LEFT_S_MIN = 10.0
"""Another script begins only if the load lasts this much longer. A script takes about 25 s, so it may outlast it."""
OVERTIME_S_MAX = 45.0
"""How long the healed cluster waits for the last scripts. One overdue promise can still be found in that time."""
PAUSE_S = 1.0
"""The pause between two scripts, so that those which fail at once in an outage do not load the cluster."""


class Services(Scripted):
    """The workload ``service``. ``Stage`` explains the last three arguments."""

    name = declare_check(SERVICE.check, "both Python clients behave as the manual says while their links fail")
    prefix = PREFIX

    def __init__(
        self,
        system: DkvSystem,
        plan: Plan,
        clock: Callable[[], float],
        *,
        is_sharded: bool,
        clocks_right_until_s: float,
        has_faults: Callable[[], bool],
        has_had_faults: Callable[[], bool],
        history_changes: int | None,
    ) -> None:
        super().__init__(system, plan, clock, is_sharded=is_sharded, clocks_right_until_s=clocks_right_until_s)
        kinds = (Client, AsyncClient)
        self._stages = [Stage(kind, has_faults, has_had_faults, history_changes, Counter()) for kind in kinds]
        self._tallies = {stage.kind.__name__: Tally() for stage in self._stages}

    @property
    def promises(self) -> dict[str, int]:
        tallies = self._tallies.items()
        return {f"{promise} ({kind})": tally.counts[promise] for promise in ServicePromise for kind, tally in tallies}

    def exercised(self) -> Exercised:
        return Exercised(
            promises=self.promises,
            inconclusive=sum((tally.inconclusive for tally in self._tallies.values()), Counter[str]()),
            states={f"{state} ({each.kind.__name__})": each.states[state] for state in STATES for each in self._stages},
        )

    def check(self) -> Check:
        if self._violation or any(self.promises.values()):
            return self._violation or self._passed()
        sentence = (
            f"no promise was checked, so the Python clients were not tested{self._inconclusive()}; try fewer faults or "
            "a longer --time"
        )
        return Check(name=self.name, validity=Validity.UNKNOWN, sentence=sentence, detail=self.promises)

    async def run(self, context: RunContext) -> None:
        self._start_clock()
        self._tasks = [context.tasks.create_task(self._keep_serving(stage)) for stage in self._stages]
        await asyncio.sleep(self._plan.duration_s - self._run_clock())

    async def after_reads(self, context: RunContext) -> None:
        """Let the last scripts end, and delete their keys, since a TTL would keep the cluster's Raft logs growing."""
        context.announce("waiting for the services")
        await asyncio.wait(self._tasks, timeout=OVERTIME_S_MAX)
        for task, tally in zip(self._tasks, self._tallies.values(), strict=True):
            if task.cancel():
                tally.give_up(TimeoutError())
        await asyncio.wait(self._tasks)
        if self._violation is None:
            await self._session("end").send(request("DELETE", "/v1/kv", prefix=PREFIX))

    async def _keep_serving(self, stage: Stage) -> None:
        shared = replace(self._shared, tally=self._tallies[stage.kind.__name__])
        async with cast_for(self._system) as cast:
            for session in self._sessions(stage.kind.__name__):
                await Script(replace(session, shared=shared), cast).perform(partial(serve, stage))
                if self._run_clock() > self._plan.duration_s - LEFT_S_MIN:
                    return
                await asyncio.sleep(PAUSE_S)
