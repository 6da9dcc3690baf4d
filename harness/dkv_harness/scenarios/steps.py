"""What all scenarios share: a cluster, clients, an observer, the judge, and the final reads of a chaos run.

A script goes from condition to condition and not by the clock, so it proves the same on a slow machine. Whatever
happens, no process of the cluster outlives it.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from dkv_harness.cluster.awake_clock import AwakeClock
from dkv_harness.cluster.shards import Table
from dkv_harness.errors import HarnessError
from dkv_harness.experiment import checks as judge
from dkv_harness.experiment.files import RunFiles
from dkv_harness.experiment.final_phase import FinalPhase
from dkv_harness.experiment.invariants import Invariants
from dkv_harness.experiment.observer import Observer
from dkv_harness.experiment.online_checker import SubprocessChecker
from dkv_harness.experiment.target import dkv_target
from dkv_harness.history.events import Event, EventType
from dkv_harness.history.records import Check, FaultRecord, Phase, Validity, Verdict
from dkv_harness.plan.plan import Operation, Plan
from dkv_harness.system import Unrestorable
from dkv_harness.systems.dkv import DkvSystem
from dkv_harness.workloads.clients import NodeReads
from dkv_harness.workloads.operations import Known, perform
from dkv_harness.workloads.recorder import Order, Recorder

WORKLOAD = "register"
CLIENTS, PAUSE_S = 6, 0.02
"""Together they make about 200 operations a second, which leaves a processor to the nodes that start."""
SHARES = {"write": 0.5, "read": 0.3, "cas": 0.15, "delete": 0.05}
KEYS, KEY_OPERATIONS = 4, 25
"""So many keys are in use at a time, and one is retired after so many operations: a loss is not written over."""
SERVED = 100
"""Operations that must succeed between two steps."""
WAIT_S, POLL_S = 60.0, 0.1
READ_S = 5.0
STEPS = "every step worked"

Script = Callable[["Stage"], Awaitable[None]]


class Scenario:
    """A script acts on ``system`` and adds to ``checks``. ``say`` tells a person of each step."""

    def __init__(
        self, system: DkvSystem, plan: Plan, files: RunFiles, say: Callable[[str], None], groups: int = 1
    ) -> None:
        self.system, self.path = system, files.path
        self.checks: list[Check] = []
        self.events: list[Event] = []
        self._plan, self._files, self._say = plan, files, say
        self._target, self._checker, self._now = dkv_target(system), SubprocessChecker(), AwakeClock()
        self._origin_s = self._now()
        self._order = Order(self.clock, by_key=groups > 1)
        self._known = Known(order=self._order)
        self._recorder = Recorder(self.clock, (self.events.append, files.event, self._checker.feed))
        self.reads = NodeReads(self._recorder, WORKLOAD, lambda node: self._target.client_at(node, READ_S), self._known)
        self._observer = Observer(self._target.world(self._now), self.clock, files.sample, files.flush)
        self._records: list[FaultRecord] = []
        self._steps: list[str] = []
        self._numbers = itertools.count()
        self._prefix, self._keys = "k", set[str]()

    def clock(self) -> float:
        """Seconds since the script began."""
        return self._now() - self._origin_s

    async def run(self, script: Script) -> Verdict:
        """Raises HarnessError if the cluster does not start."""
        try:
            await self.system.start()
            self._origin_s = self._now()
            async with asyncio.TaskGroup() as group:
                beside = [group.create_task(work) for work in (self._checker.run(self._files.header), self._now.beat())]
                observing = group.create_task(self._observer.run())
                await self._observer.look(digests=True)
                await self._act(script)
                observing.cancel()
                self.checks += await self._checker.finish()
                for task in beside:
                    task.cancel()
            verdict = self._verdict()
            self._files.verdict(verdict)
            return verdict
        finally:
            self._files.close()
            await self.system.stop()

    @contextmanager
    def step(self, kind: str, nodes: Sequence[str], sentence: str) -> Iterator[None]:
        """What is done inside is told, and drawn in the report as faults are. An error inside is dkv's failure."""
        self._steps.append(sentence)
        self._say(f"{self.clock():5.1f} s  {sentence}")
        self._record(kind, nodes, Phase.INJECT)
        try:
            yield
        except (HarnessError, Unrestorable) as error:
            raise StepFailed(f"{sentence}: {error}") from error
        self._record(kind, nodes, Phase.PROBE)
        self._record(kind, nodes, Phase.HEAL)

    def expect(self, name: str, wrong: Sequence[str], **detail: Any) -> None:
        """Add a check that is valid if nothing is ``wrong``."""
        validity = Validity.INVALID if wrong else Validity.VALID
        self.checks.append(
            Check(name=name, validity=validity, sentence="; ".join(wrong[: judge.SHOWN_MAX]), detail=detail)
        )

    @asynccontextmanager
    async def load(self, timeout_s: float) -> AsyncIterator[None]:
        """Inside, clients of all nodes are at work. Each finishes its last operation at the end."""
        over = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            for number in range(CLIENTS):
                group.create_task(self._work(number, timeout_s, over))
            await self.served()
            yield
            over.set()

    async def served(self) -> None:
        """Wait until the clients got some more work done."""
        enough = self._recorder.counts[EventType.OK] + SERVED
        async for _ in self.polls():
            if self._recorder.counts[EventType.OK] >= enough:
                return
        when = f"after the step '{self._steps[-1]}'" if self._steps else "at the start"
        raise StepFailed(f"fewer than {SERVED} operations succeeded within {WAIT_S:g} s {when}")

    async def polls(self, within_s: float = WAIT_S) -> AsyncIterator[None]:
        """The turns of a loop that waits for something. They end when the time is up."""
        give_up = self.clock() + within_s
        while self.clock() < give_up:
            yield
            await asyncio.sleep(POLL_S)

    async def leader(self) -> str:
        """Who leads; it waits for an election."""
        async for _ in self.polls():
            if leaders := [sample for sample in await self.system.observe() if sample.role == "leader"]:
                return max(leaders, key=lambda sample: sample.term).node
        raise StepFailed(f"nobody led for {WAIT_S:g} s")

    async def settled(self) -> Table:
        """The table of a sharded cluster, once nothing moves."""
        async for _ in self.polls():
            if (table := await self.system.table(await self.leader())) and table.version and table.settled:
                return table
        raise StepFailed(f"the groups did not settle within {WAIT_S:g} s")

    async def start(self, name: str) -> None:
        """Start a node from its data, and wait for its ``/readyz``."""
        await self.system.launch([name])
        await asyncio.to_thread(self.system.cluster.wait_ready, [name])

    async def new_cluster(self) -> None:
        """The nodes that run from now on owe nothing to the logs of the old ones, and clients use other keys.

        The order of revisions goes on being judged: they must not fall, or an old ``cas`` could match a new value.
        """
        await self._observer.look(digests=False)  # A look that is under way still belongs to the old cluster.
        self.checks += self._observer.safety.violations.values()
        self._observer.safety = Invariants()
        self._order.floor = self._order.newest
        self._prefix, self._keys = "new-k", set()

    async def _act(self, script: Script) -> None:
        failures = []
        try:
            await script(self)
        except* StepFailed as group:
            failures = [str(error) for error in group.exceptions]
        self.expect(STEPS, failures, steps=self._steps)
        if not failures:
            await self._finish()

    async def _work(self, client_number: int, timeout_s: float, over: asyncio.Event) -> None:
        client, actor, rng = self.system.client(timeout_s), self._recorder.actor(), random.Random(client_number)
        try:
            while not over.is_set():
                number, (f,) = next(self._numbers), rng.choices([*SHARES], [*SHARES.values()])
                key = f"{self._prefix}{number // KEY_OPERATIONS + rng.randrange(KEYS)}"
                self._keys.add(key)
                await perform(Operation(0.0, client_number, f, key, f"v{number}"), WORKLOAD, client, actor, self._known)
                await asyncio.sleep(PAUSE_S)
        finally:
            await client.close()

    async def _finish(self) -> None:
        self._say(f"{self.clock():5.1f} s  read every key at every node")
        finale = FinalPhase(self._target, self._plan, self._recorder, self.reads, self._observer.world, self._observer)
        await finale.heal()
        first_write_s = await finale.wait_write()
        self.checks.append(judge.progress(first_write_s, await finale.read_all(sorted(self._keys)), finale.bound_s))
        self.checks += await finale.settle_groups()
        last = await finale.settle()
        self._observer.safety.finish(last)
        if (digests := judge.equal_digests(last, finale.bound_s)) is not None:
            self.checks.append(digests)

    def _record(self, kind: str, nodes: Sequence[str], phase: Phase) -> None:
        now_s, fired = self.clock(), True if phase is Phase.PROBE else None
        record = FaultRecord(
            fault=len(self._steps),
            kind=kind,
            phase=phase,
            began_s=now_s,
            ended_s=now_s,
            nodes=tuple(nodes),
            fired=fired,
        )
        self._records.append(record)
        self._files.fault(record)

    def _verdict(self) -> Verdict:
        safety, recorder = self._observer.safety, self._recorder
        checks = [*self.checks, *safety.checks(), self._known.order.check(), judge.crashes(self.system.crashes())]
        figures = judge.figures(recorder.counts, recorder.latencies_s, self.clock(), self._records, [*safety.leaders])
        return judge.verdict(checks, [judge.sequential(self.events), judge.awake(self._now.lost_s)], figures)


class StepFailed(Exception):
    """The procedure cannot go on, because dkv did not do what its manual says."""
