"""A whole sweep on one cluster: clients, observer and judge beside it, one crash after the other, and a verdict on all.

Invariant: whatever happens, no process of the system outlives it. A violation ends it: the data stay as they were then.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from dkv_harness.cluster.awake_clock import AwakeClock
from dkv_harness.errors import HarnessError, Refused
from dkv_harness.experiment import checks as judge
from dkv_harness.experiment.files import RunFiles
from dkv_harness.experiment.final_phase import FinalPhase
from dkv_harness.experiment.invariants import Invariants
from dkv_harness.experiment.observer import Observer
from dkv_harness.experiment.online_checker import Judge
from dkv_harness.experiment.target import Target
from dkv_harness.history.events import Event, EventType
from dkv_harness.history.records import Assumption, Check, FaultRecord, Phase, Validity, Verdict
from dkv_harness.plan.plan import Plan
from dkv_harness.sweep import findings as found
from dkv_harness.sweep.crash import CrashInjector
from dkv_harness.sweep.findings import Crash, Finding
from dkv_harness.workloads.clients import NodeReads
from dkv_harness.workloads.operations import Known
from dkv_harness.workloads.random_clients import WORKLOAD, Traffic, keys_of
from dkv_harness.workloads.recorder import Order, Recorder

READ_S = 0.5
"""Patience of one read at one node: it is asked again."""
Elect = Callable[[str, str], Awaitable[None]]


class Sweep:
    """``tell`` hears of each crash. ``elect``: as of ``CrashInjector``. ``now``: seconds, monotonic."""

    def __init__(
        self,
        target: Target,
        plan: Plan,
        crashes: Sequence[Crash],
        files: RunFiles,
        checker: Judge,
        elect: Elect,
        tell: Callable[[Finding], None],
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._target, self._plan, self._crashes = target, plan, crashes
        self._files, self._checker, self._tell = files, checker, tell
        self._now = AwakeClock(now)
        self._origin_s = self._now()
        self._events: list[Event] = []
        self._held: list[Assumption] = []
        self._records: list[FaultRecord] = []
        self._stop = asyncio.Event()
        self.findings: list[Finding] = []
        order = Order(self.clock)
        known = Known(order=order)
        self._order = order
        self._recorder = Recorder(self.clock, (self._events.append, files.event, checker.feed))
        self._world = target.world(self._now)
        self._observer = Observer(self._world, self.clock, files.sample, self._looked, Invariants(target.exact_terms))
        self._reads = NodeReads(self._recorder, WORKLOAD, lambda node: target.client_at(node, READ_S), known)
        self._traffic = Traffic(self._recorder, target.system.client, known)
        look = partial(self._observer.look, digests=False)
        self._stage = CrashInjector(self._world, self._reads, self._traffic, look, elect)

    def clock(self) -> float:
        """Seconds since the clients began."""
        return self._now() - self._origin_s

    async def run(self) -> Verdict:
        """The whole of it. Raises HarnessError if the system does not start."""
        await self._target.system.start()
        try:
            verdict = await self._run()
            self._files.verdict(verdict)
        finally:
            self._files.close()
            await self._target.system.stop()
        return verdict

    async def _run(self) -> Verdict:
        self._origin_s = self._now()
        await self._stage.whole()
        self._held.append(judge.healthy("healthy before", await self._observer.look(digests=True)))
        async with asyncio.TaskGroup() as group:
            judging = group.create_task(self._checker.run(self._files.header))
            observing = group.create_task(self._observer.run())
            working = group.create_task(self._traffic.run())
            beating = group.create_task(self._now.beat())
            await self._crash()
            self._traffic.stop()
            elapsed_s, counts = self.clock(), self._recorder.counts
            work = judge.worked(self._events, counts[EventType.OK], counts[EventType.INVOKE])
            checks = [] if self._stop.is_set() else await self._finish(working, observing)
            observing.cancel()
            working.cancel()
            if self._stop.is_set():
                await self._freeze()
            checks += await self._checker.finish()
            judging.cancel()
            beating.cancel()
        return self._verdict(checks, work, elapsed_s)

    async def _crash(self) -> None:
        """All of them, or as many as it takes until something is violated."""
        async with asyncio.TaskGroup() as group:
            work = group.create_task(self._play())
            stop = group.create_task(self._stop.wait())
            await asyncio.wait((work, stop), return_when=asyncio.FIRST_COMPLETED)
            work.cancel()
            stop.cancel()
        if self._stage.current is not None and self._stage.current not in self.findings:
            broken_off = replace(self._stage.current, ended_s=self.clock(), why="something was violated meanwhile")
            self._found(broken_off)

    async def _play(self) -> None:
        for number, crash in enumerate(self._crashes, 1):
            if not await self._stage.whole():
                return  # what follows says why, and judges it
            try:
                finding = await self._stage.inject(number, crash)
            except Refused:  # somebody was not there to be told of a fault
                if not self._target.system.crashes():
                    raise
                self._stop.set()
                return
            self._found(finding)
            if finding.validity is Validity.INVALID or self._target.system.crashes():
                self._stop.set()

    def _found(self, finding: Finding) -> None:
        self.findings.append(finding)
        self._record(finding)
        self._tell(finding)

    async def _finish(self, working: asyncio.Task[None], observing: asyncio.Task[None]) -> list[Check]:
        """Heal, wait for progress, read every key of every crash at every node."""
        finale = FinalPhase(self._target, self._plan, self._recorder, self._reads, self._world, self._observer)
        await asyncio.wait((working,))
        await finale.heal()
        first_write_s = await finale.wait_write()
        self._held.append(judge.healthy("healthy after", await finale.wait_healthy()))
        unread = await finale.read_all([key for finding in self.findings for key in keys_of(finding.number)])
        observing.cancel()
        last = await finale.settle()
        self._observer.safety.finish(last)
        digests = judge.equal_digests(last, finale.bound_s)
        return [judge.progress(first_write_s, unread, finale.bound_s), *([digests] if digests else [])]

    async def _freeze(self) -> None:
        """Nothing is written any more: data and logs tell the rest."""
        running = [sample.node for sample in self._world.view.samples.values() if sample.process != "dead"]
        with suppress(HarnessError):
            await self._target.system.pause(running)

    def _looked(self) -> None:
        self._files.flush()
        if self._checker.violated.is_set() or self._observer.safety.violations or self._order.violation:
            self._stop.set()

    def _verdict(self, checks: list[Check], work: Check, elapsed_s: float) -> Verdict:
        checks = [
            *checks,
            *self._observer.safety.checks(),
            self._order.check(),
            judge.crashes(self._target.system.crashes()),
            *found.checks(self.findings, len(self._crashes)),
            work,
        ]
        self._held += [judge.sequential(self._events), judge.awake(self._now.lost_s)]
        leaders = list(self._observer.safety.leaders)
        counts, latencies_s = self._recorder.counts, self._recorder.latencies_s
        return judge.verdict(checks, self._held, judge.figures(counts, latencies_s, elapsed_s, self._records, leaders))

    def _record(self, finding: Finding) -> None:
        """As a fault of the run, for its report."""
        crash, nodes = finding.crash, (finding.node,)
        kind = f"{crash.how} at {crash.point}"
        for phase, fired in ((Phase.INJECT, None), (Phase.PROBE, finding.died_s is not None), (Phase.HEAL, None)):
            at_s = finding.ended_s if phase is Phase.HEAL else finding.began_s
            record = FaultRecord(
                fault=finding.number,
                kind=kind,
                phase=phase,
                began_s=finding.began_s,
                ended_s=at_s,
                nodes=nodes,
                fired=fired,
                detail=finding.why,
            )
            self._records.append(record)
            self._files.fault(record)
