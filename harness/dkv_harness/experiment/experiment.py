"""An ``Experiment`` is one cluster under test: it is started, recorded and observed, then healed, read and judged.

Chaos runs, sweeps, scenarios and the pytest fixtures each make one, and supply only their faults and their clients:

    async with experiment.running():
        async with experiment.observing():
            await experiment.run_workload(faults_and_clients())
            await experiment.finish()
        verdict = experiment.verdict()

``finish`` does everything between the last fault and the verdict; ``final_phase`` has its steps. Every check that
applies is run, unless the caller names it in ``left_out``. Invariant: no process of the system outlives ``running``.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.errors import HarnessError
from dkv_harness.experiment import advice, assumptions, checks, divergence, figures, gossip_checks
from dkv_harness.experiment.files import RunFiles
from dkv_harness.experiment.final_phase import FinalPhase
from dkv_harness.experiment.invariants import DURABLE, PREFIX, Invariants
from dkv_harness.experiment.log_sizes import LogFollower
from dkv_harness.experiment.observer import Observer
from dkv_harness.experiment.online_checker import OnlineChecker
from dkv_harness.experiment.target import Target
from dkv_harness.faults.catalog import chosen
from dkv_harness.faults.fault import Family
from dkv_harness.faults.plan.plan import Plan
from dkv_harness.history.events import Event, EventType
from dkv_harness.history.records import Assumption, Check, FaultRecord, Validity, Verdict
from dkv_harness.report.evidence import ONSET
from dkv_harness.runtime.awake_clock import AwakeClock, steady_s
from dkv_harness.systems.supervised.base import Supervised
from dkv_harness.workloads.node_reads import NodeReads
from dkv_harness.workloads.operations import Known, stored_keys
from dkv_harness.workloads.recorder import Recorder
from dkv_harness.workloads.revision_order import ORDER, Order

READY_S = 30.0
READY_POLL_S = 0.2
"""Before the workload begins, all nodes must be voters under one leader. READY_S is how long to wait for that, and
READY_POLL_S is the poll interval.
"""
READ_S = 5.0
"""The timeout of one read at one node."""
BUSY_KEYS = 3
"""How many of the most recently used keys are passed to faults that target keys in use."""
CRASHES_EVERY = 4
"""The nodes' logs are searched for crashes once every this many status polls, which is about once a second.

A search costs a few milliseconds for each minute of log output.
"""
OPTIONAL = frozenset({gossip_checks.NAME, ORDER, assumptions.AWAKE})
"""The checks and assumptions that a caller may leave out."""


class Experiment:
    """Runs one cluster under test, records its history, observes its nodes and produces the verdict.

    ``checker`` judges the history while it grows. Without one, the caller writes the history and judges it.
    ``left_out`` maps the name of a skipped check or assumption to the reason. ``now`` is a monotonic clock in seconds.
    """

    def __init__(
        self,
        target: Target,
        plan: Plan,
        files: RunFiles,
        checker: OnlineChecker | None,
        *,
        left_out: Mapping[str, str] | None = None,
        now: Callable[[], float] = steady_s,
    ) -> None:
        self.target = target
        self.plan = plan
        self.files = files
        self._checker = checker
        self._left_out = left_out or {}
        assert self._left_out.keys() <= OPTIONAL, f"only {sorted(OPTIONAL)} can be left out"
        self._now = AwakeClock(now)
        self._origin_s = self._now()
        self.events: list[Event] = []
        self.faults: list[FaultRecord] = []
        self.keys: dict[str, None] = {}
        """The keys that clients have used, the most recent last. The final phase reads them all."""
        self.checks: list[Check] = []
        """The results of the checks so far. The message of the first failed check becomes the message of the
        verdict.
        """
        self.work = checks.acknowledged(0)
        """The result of the check that enough operations succeeded.

        ``run_workload`` sets it. A caller that has more accurate counts may replace it.
        """
        self.elapsed_s = 0.0
        """How long the workload ran."""
        self.is_stopped = False
        """Whether a violation has cut the workload short, so that there is no final phase."""
        self.phase = ""
        self.on_progress: Callable[[], None] = lambda: None
        """Called after each poll of the nodes, and when the phase changes."""
        self.own_violations: Callable[[], Sequence[Check]] = tuple
        """Returns the violations that the caller's own checks have found so far."""
        self.order = Order(self.clock, target.ordered_tokens)
        self.known = Known(order=self.order, cas_creates=target.cas_creates)
        online = (files.event, checker.feed) if checker else ()
        self.recorder = Recorder(self.clock, (self.events.append, self._note_key, *online))
        self.reads = self.node_reads(READ_S)
        self.world = target.world(self._now)
        invariants = Invariants(target.exact_terms, target.log_indexes)
        self.observer = Observer(self.world, self.clock, files.sample, self._on_poll, invariants)
        self.world.poll = partial(self.observer.poll, digests=True)
        self.world.busy_keys = lambda: [each for key in self.busy_keys() for each in stored_keys(key, plan.work)]
        self._logs = LogFollower(files.cluster / "nodes", self.clock, files.log_sizes)
        self._health: dict[str, Assumption] = {}
        self._divergence: divergence.Divergence | None = None
        self._violated = asyncio.Event()
        self._violated_at_s: float | None = None
        self.crashes_seen_s: dict[str, float] = {}
        """Maps the description of each crash to the time at which a poll first detected it."""

    def clock(self) -> float:
        """Return the seconds since the workload began, excluding any time in which the testbed was suspended."""
        return self._now() - self._origin_s

    def reset_clock(self) -> None:
        """Set the clock to zero as the workload begins. Call it before anything is recorded."""
        self._origin_s = self._now()

    def node_reads(self, timeout_s: float) -> NodeReads:
        """Return a ``NodeReads``, which sends recorded reads to single nodes with this timeout."""
        return NodeReads(
            self.recorder, self.plan.model, lambda node: self.target.client_at(node, timeout_s), self.known
        )

    def busy_keys(self) -> list[str]:
        return [*self.keys][-BUSY_KEYS:]

    def record_fault(self, record: FaultRecord) -> None:
        self.faults.append(record)
        self.files.fault(record)

    def announce(self, phase: str) -> None:
        """Set the description of the current phase, and call ``on_progress``."""
        self.phase = phase
        self.on_progress()

    async def start(self) -> None:
        """Start the system, and wait until it is healthy. Raises HarnessError if it does not start."""
        self.announce("starting")
        self.target.hear_start(lambda awaited: self.announce(f"starting: {awaited}"))
        await self.target.system.start()
        give_up = self._now() + READY_S
        while True:
            survey = await self.target.system.survey()
            health = self._health["before"] = assumptions.healthy("healthy before", survey)
            if health.held or self._now() > give_up:
                break
            await asyncio.sleep(READY_POLL_S)
        if self.target.disks is not None and self.target.disks.writeback_s < math.inf:
            await self.target.disks.flush_disks()  # As if the cluster had been idle for ``writeback_s``.
        self.reset_clock()

    async def stop(self) -> None:
        """Close the run's files and end every process. The files are kept."""
        self.files.close()
        await self.target.system.stop()
        RunDir(self.files.cluster).mask_commands()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Call ``start`` on entry and ``stop`` on exit, also if the start fails."""
        try:
            await self.start()
            yield
        finally:
            await self.stop()

    @asynccontextmanager
    async def observing(self) -> AsyncIterator[None]:
        """Run the observer and the online checker during the block. On exit the checker judges the whole history."""
        async with asyncio.TaskGroup() as group:
            self._observing = group.create_task(self.observer.run())
            tasks = [group.create_task(self._now.beat()), group.create_task(self._logs.run())]
            if self._checker is not None:
                tasks += map(
                    group.create_task, (self._checker.run(self.files.header), self._await_violation(self._checker))
                )
            yield
            self._observing.cancel()
            if self._checker is not None:
                self.announce("judging")
                self.checks += await self._checker.finish()
            for task in tasks:
                task.cancel()

    async def run_workload(self, workload: Coroutine[Any, Any, None], *, keep_going: bool = False) -> None:
        """Run the caller's faults and clients. The first violation cancels them, unless ``keep_going`` is set."""
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(workload), *([] if keep_going else [group.create_task(self._violated.wait())])]
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            group.cancel()
        self.is_stopped |= self._violated.is_set() and not keep_going
        self.elapsed_s = self.clock()
        counts = self.recorder.counts
        self.work = checks.worked(self.events, counts[EventType.OK], counts[EventType.INVOKE])

    async def finish(self, after_reads: Callable[[], Awaitable[None]] | None = None) -> None:
        """Run the final phase of the experiment: heal all faults, read all keys, and compare the nodes.

        If a violation has already stopped the workload, every process is paused instead, to preserve the data. The
        optional callback ``after_reads`` runs between the reads and the comparison. It is skipped if a key could not be
        read.
        """
        if self.is_stopped:
            await self._find_divergence()
            self.announce("frozen")
            running = [sample.node for sample in self.world.survey.samples.values() if sample.process != "dead"]
            with suppress(HarnessError):
                await self.target.system.pause(running)
            return
        final = FinalPhase(self.target, self.plan, self.reads, self.observer, self.announce)
        self.checks += await final.recover(self.keys, self.events)
        self._health["after"] = final.health
        self._observing.cancel()  # Stop the background polls, since the remaining steps poll the nodes themselves.
        if after_reads is not None and final.has_read_all:
            await final.wait_for(after_reads())
        self.checks += await final.compare()
        await self._find_divergence()
        if gossip_checks.NAME not in self._left_out:
            self.checks.append(await final.wait_gossip())

    async def _find_divergence(self) -> None:
        if self.target.shards is not None and PREFIX in self.observer.invariants.violations:
            self.announce("looking for the keys that differ")
            self._divergence = await divergence.find(self.target.shards, self.observer)

    def verdict(
        self,
        own_checks: Sequence[Check] = (),
        own_assumptions: Sequence[Assumption] = (),
        statistics: Mapping[str, Any] | None = None,
    ) -> Verdict:
        """Combine all checks into the verdict, write it and return it. ``statistics`` defaults to ``figures()``."""
        found = self.all_checks(own_checks)
        assumed = [*self._health.values(), *own_assumptions, assumptions.sequential(self.events)]
        if self.target.disks is not None:
            assumed.append(assumptions.disk_model(self.target.disks.writeback_s))
        if assumptions.AWAKE not in self._left_out:
            assumed.append(assumptions.awake(self._now.lost_s))
        statistics = dict(statistics or self.figures())
        if self._violated_at_s is not None:
            statistics["violation_seen_s"] = round(self._violated_at_s, 3)
            violated = [check for check in found if check.validity is Validity.INVALID and ONSET not in check.detail]
            if times := [check.time_s for check in violated if check.time_s]:
                statistics["verdict_delay_s"] = round(self._violated_at_s - min(times), 3)
        verdict = checks.verdict(found, assumed, statistics)
        self._logs.poll()
        self.files.verdict(verdict)
        return verdict

    def all_checks(self, own_checks: Sequence[Check]) -> list[Check]:
        """Return all checks that go into the verdict, including the caller's ``own_checks``."""
        system = self.target.system
        found = [
            *self.checks,
            *self.observer.invariants.checks(),
            *([self.order.check()] if self.order.is_promised and ORDER not in self._left_out else []),
            checks.crashes(system.crashes(), system.crash_offsets() if isinstance(system, Supervised) else None),
            self.work,
            *own_checks,
            *(checks.not_applicable(name, why) for name, why in self._left_out.items() if name != assumptions.AWAKE),
        ]
        if self._divergence is not None:
            found = [*map(self._divergence.explain, found)]
        if self.target.own_system is not None and any(check.validity is Validity.INVALID for check in found):
            seen = self._circumstances(self.target.own_system.has_files())
            found = [advice.advised(check, seen) for check in found]
        return found

    def _circumstances(self, has_files: bool) -> advice.Circumstances:
        disks = self.target.disks
        kinds = {record.kind for record in self.faults}
        has_lost_power = not kinds.isdisjoint(chosen([Family.POWER]))
        return advice.Circumstances(
            restarted_without_files=bool(self.world.lives) and not has_files and not has_lost_power,
            lost_old_writes=has_lost_power and disks is not None and disks.writeback_s == math.inf,
            cas_never_created=self.target.cas_creates and advice.cas_never_created(self.events),
            has_transactions=self.plan.work.has_isolation,
        )

    def figures(self) -> dict[str, Any]:
        """Return the statistics: counts and latencies of the operations, the faults, and the leaders seen."""
        recorder = self.recorder
        terms = [term for term, _ in self.observer.invariants.leaders]
        return figures.figures(recorder.counts, recorder.latencies_s, self.elapsed_s, self.faults, terms)

    def violations(self) -> list[Check]:
        """Return the failed checks so far.

        They come from the online history checker, the caller's own checks, the Raft invariants, and the check of the
        order of revisions (``self.order``).
        """
        judged = self._checker.report.checks if self._checker else ()
        found = (*judged, *self.own_violations(), *self.observer.invariants.violations.values(), self.order.violation)
        return [check for check in found if check is not None and check.validity is Validity.INVALID]

    def stop_if_violated(self) -> bool:
        """Collect the check results of a run that was cancelled, so that a verdict can be built from them.

        Return whether the run had found a violation before it was cancelled.
        """
        judged = self._checker.report.checks if self._checker else ()
        self.checks += [check for check in judged if check.validity is Validity.INVALID and check not in self.checks]
        self.elapsed_s = self.elapsed_s or self.clock()
        has_failed = any(check.validity is Validity.INVALID for check in self.checks)
        self.is_stopped = has_failed or bool(self.violations() or self.target.system.crashes())
        return self.is_stopped

    def note_violation(self) -> None:
        """Record that a violation was just seen. This ends ``run_workload``, unless it has ``keep_going``."""
        if self._violated_at_s is None:
            self._violated_at_s = self.clock()
        self._violated.set()

    async def _await_violation(self, checker: OnlineChecker) -> None:
        await checker.violated.wait()
        self.note_violation()

    def _on_poll(self) -> None:
        self.files.flush()
        if self._checker is not None:  # Without an online checker, nothing is judged before the end.
            crashes = self.target.system.crashes() if self.observer.polls % CRASHES_EVERY == 0 else ()
            for sentence in crashes:
                self.crashes_seen_s.setdefault(sentence, self.clock())
            # If a disk was damaged, a violation of DURABLE (a node forgot its term, vote or log) is reported but does
            # not stop the run. The rest of the run then shows which data is lost as a result.
            excepted = DURABLE if self.world.damaged.hit else ""
            if crashes or any(check.name != excepted for check in self.violations()):
                self.note_violation()
        self.on_progress()

    def _note_key(self, event: Event) -> None:
        if event.key is not None and event.type is EventType.INVOKE:
            self.keys.pop(event.key, None)
            self.keys[event.key] = None
