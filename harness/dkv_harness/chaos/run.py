"""One run of a plan: start, clients and nemesis and observer and judge together, heal, read everything, stop, judge.

A violation ends it at once, unless it is to go on: every process is frozen, nothing more is written, and the data stay
as they were. Invariant: whatever happens, no process of the system outlives the run.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from dkv_harness.chaos.backups import BackupTaker
from dkv_harness.chaos.renewals import Renewals
from dkv_harness.chaos.shard_audit import ShardAudit
from dkv_harness.cluster.awake_clock import AwakeClock
from dkv_harness.errors import HarnessError
from dkv_harness.experiment import checks as judge
from dkv_harness.experiment.checks import presence
from dkv_harness.experiment.files import RunFiles
from dkv_harness.experiment.final_phase import FinalPhase
from dkv_harness.experiment.invariants import DURABLE, Invariants
from dkv_harness.experiment.nemesis import Nemesis
from dkv_harness.experiment.observer import Observer
from dkv_harness.experiment.online_checker import Judge
from dkv_harness.experiment.target import Target
from dkv_harness.faults.fault import Fault, Kind
from dkv_harness.faults.shards import AddGroup
from dkv_harness.history.events import Event, EventType
from dkv_harness.history.operations import pair
from dkv_harness.history.records import Assumption, Check, FaultRecord, NodeSample, Validity, Verdict
from dkv_harness.plan.operations import keys_of
from dkv_harness.plan.plan import Operation, Plan
from dkv_harness.system import NotApplied, Unknown
from dkv_harness.workloads.clients import Clients, LastWrite, NodeReads, press
from dkv_harness.workloads.operations import Known, stored_keys
from dkv_harness.workloads.recorder import Order, Recorder
from dkv_harness.workloads.watchers import Watchers

READY_S = 30.0
"""For all nodes to vote and follow one leader before it begins."""
READY_POLL_S = 0.2
READ_S = 5.0
"""Patience of one read at one node."""
WATCH_S = 1.0
"""The same of those that are made at every node all the time."""
WAKING_KEYS = 3
"""Read at a node that wakes: those that were used last."""
STRAGGLERS_S = 10.0
"""For the last faults to be healed after the clients' time is over: a new member takes some seconds."""
EMPTY_KEYS = 5
CRASHES_EVERY = 4
"""Looks, about a second: to search all logs costs some milliseconds a minute of logs."""


@dataclass(frozen=True)
class Progress:
    """How a run goes, for whoever watches. ``phase``: what it is doing now, in words."""

    phase: str
    elapsed_s: float
    duration_s: float
    counts: dict[str, int]
    faults: tuple[str, ...]
    leader: str
    term: int
    judged: int
    told: int
    validity: Validity
    violation: str


class Controller(Protocol):
    """Paces a run by what only it can see, such as an alert. ``kinds`` are its own faults, which the plan may name."""

    kinds: Mapping[str, Kind]

    async def begin(self) -> None:
        """The system serves, and the clients begin when this returns."""

    async def prolong(self, fault: Fault) -> None:
        """The fault's time is over, and it is healed when this returns."""

    async def end(self) -> None:
        """All faults are healed. The clients stop when this returns, or when the plan's time is over."""


class Run:
    """``watch`` is told twice a second. ``keep_going``: a violation does not end it.

    ``hold``: the frozen processes stay until the run is cancelled. ``now``: seconds, monotonic.
    ``backups``: how many are taken during the faults.
    """

    def __init__(
        self,
        target: Target,
        plan: Plan,
        operations: Sequence[Operation],
        files: RunFiles,
        checker: Judge,
        watch: Callable[[Progress], None],
        *,
        keep_going: bool = False,
        hold: bool = False,
        backups: int = 0,
        controller: Controller | None = None,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._target, self._plan, self._operations = target, plan, operations
        self._files, self._checker, self._watch = files, checker, watch
        self._keep_going, self._hold, self._controller = keep_going, hold, controller
        self._now = AwakeClock(now)
        self._origin_s = self._now()
        self._events: list[Event] = []
        self._records: list[FaultRecord] = []
        self._recent: dict[str, None] = {}
        self._held: list[Assumption] = []
        self._stop, self._enough = asyncio.Event(), asyncio.Event()
        self._stopped_at_s: float | None = None
        self._crashed = False
        self._phase = "starting"
        self._news, self._order = LastWrite(), Order(self.clock, target.ordered_tokens)
        listeners = (self._events.append, files.event, checker.feed, self._note_key, self._news)
        self._recorder = Recorder(self.clock, listeners)
        self._world = target.world(self._now)
        self._world.read_at = self._read_at
        self._world.press = self._press
        safety = Invariants(target.exact_terms, target.log_indexes)
        self._observer = Observer(self._world, self.clock, files.sample, self._looked, safety)
        self._world.look = partial(self._observer.look, digests=True)
        self._nemesis = Nemesis(self._world, plan.seed, self.clock, self._note_fault)
        known = Known(order=self._order)
        self._reads = NodeReads(self._recorder, plan.model, lambda node: target.client_at(node, READ_S), known)
        self._watchers = NodeReads(self._recorder, plan.model, lambda node: target.client_at(node, WATCH_S), known)
        self._clients = Clients(
            self._recorder,
            plan.model,
            target.system.client,
            plan.timeout_s,
            plan.duration_s,
            known,
        )
        self._readers: set[asyncio.Task[list[str]]] = set()
        self._group = asyncio.TaskGroup()
        self._listeners: Watchers | None = None
        if plan.workload == "watch":
            assert target.watch is not None, "only a system that tells of changes is built for this workload"
            self._listeners = Watchers(target.watch, lambda: target.system.nodes, self.clock)
        self._renewals = Renewals(target.certificates, plan, self.clock) if target.certificates else None
        self._audit = self._sharded()
        self._backups: BackupTaker | None = None
        if backups and target.backups is not None:
            self._backups = BackupTaker(target.backups, self._world, plan, backups, files.path, self.clock)

    def _sharded(self) -> ShardAudit | None:
        """Prepare for a cluster that has several groups, or gets them by a fault."""
        system, plan = self._target.shards, self._plan
        if system is None or (system.layout.groups == 1 and all(fault.kind != AddGroup.name for fault in plan.faults)):
            return None
        self._order.by_key = True
        self._world.busy_keys = lambda: [
            stored for key in [*self._recent][-WAKING_KEYS:] for stored in stored_keys(key, plan.workload)
        ]
        return ShardAudit(system, self._files.path, self.clock, plan.duration_s)

    def clock(self) -> float:
        """Seconds since the clients began."""
        return self._now() - self._origin_s

    async def run(self) -> Verdict:
        """The whole of it. Raises HarnessError if the system does not start."""
        self._glance()
        await self._target.system.start()
        try:
            verdict = await self._run()
            self._files.verdict(verdict)
            if self._hold and self._stop.is_set():
                await self._wait_cancelled()
        finally:
            self._files.close()
            await self._target.system.stop()
        return verdict

    async def _wait_cancelled(self) -> None:
        """A person looks at the frozen processes; Ctrl-C lets them go."""
        self._phase = "frozen until Ctrl-C"
        self._glance()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            task = asyncio.current_task()
            assert task is not None, "a coroutine runs in a task"
            task.uncancel()

    async def _run(self) -> Verdict:
        self._held.append(judge.healthy("healthy before", await self._ready()))
        self._held.append(judge.empty(await self._found()))
        if self._controller is not None:
            self._nemesis.own_kinds, self._nemesis.prolong = self._controller.kinds, self._controller.prolong
            await self._controller.begin()
        self._origin_s = self._now()
        checks: list[Check] = []
        async with self._group as group:
            if self._listeners is not None:
                await self._listeners.begin(group)
                self._origin_s = self._now()
            judging = group.create_task(self._checker.run(self._files.header))
            observing = group.create_task(self._observer.run())
            alarm = group.create_task(self._wait_violation())
            beating = group.create_task(self._now.beat())
            await self._chaos()
            elapsed_s = self.clock()
            asked = sum(operation.time_s <= elapsed_s for operation in self._operations)
            work = judge.worked(self._events, self._clients.punctuality.succeeded, asked)
            if self._stop.is_set():
                self._phase = "frozen"
                await self._freeze()
                observing.cancel()
            else:
                checks += await self._finish(observing)
            self._phase = "judging"
            self._glance()
            checks += await self._checker.finish()
            for task in (judging, alarm, beating):
                task.cancel()
            if self._listeners is not None:
                self._listeners.stop()
        return self._verdict(checks, work, elapsed_s)

    async def _ready(self) -> Sequence[NodeSample]:
        give_up = self._now() + READY_S
        while True:
            samples = await self._target.system.observe()
            if judge.healthy("", samples).held or self._now() > give_up:
                return samples
            await asyncio.sleep(READY_POLL_S)

    async def _found(self) -> list[str]:
        """Keys of the plan that are there before it began."""
        client = self._target.system.client(READ_S)
        found = []
        try:
            for key in keys_of(self._operations[: 10 * self._plan.clients])[:EMPTY_KEYS]:
                with suppress(NotApplied, Unknown):
                    if (await client.read(key)).value is not None:
                        found.append(key)
        finally:
            await client.close()
        return found

    async def _chaos(self) -> None:
        """Clients and faults, until both are done, something is violated or the director has seen enough."""
        self._phase = "chaos"
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(each) for each in (self._work(), self._stop.wait(), self._enough.wait())]
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                task.cancel()

    async def _work(self) -> None:
        async with asyncio.TaskGroup() as group:
            nemesis = group.create_task(self._torment())
            system, end_s = self._target.system, self._plan.duration_s
            group.create_task(
                self._watchers.keep_reading(lambda: system.nodes, lambda: [*self._recent], end_s, self._news)
            )
            for chore in (self._renewals, self._backups, self._audit):
                if chore is not None:
                    group.create_task(chore.run())
            await self._clients.run(self._operations)
            self._phase = "last faults"
            await asyncio.wait((nemesis,), timeout=STRAGGLERS_S)
            nemesis.cancel()

    async def _torment(self) -> None:
        if self._plan.is_steady:
            await self._nemesis.run_steadily(self._plan.faults, self._plan.duration_s)
        else:
            await self._nemesis.run(self._plan.faults)
        if self._controller is not None:
            await self._controller.end()
            self._enough.set()

    async def _finish(self, observing: asyncio.Task[None]) -> list[Check]:
        """Heal, wait for progress, read everything everywhere; the checks that need it."""
        parts = (self._target, self._plan, self._recorder, self._reads, self._world, self._observer)
        finale = FinalPhase(*parts)
        self._phase = "healing"
        await asyncio.gather(*self._readers)
        await finale.heal()
        first_write_s = await finale.wait_write()
        mended = await finale.wait_mended()
        self._held.append(judge.healthy("healthy after", await finale.wait_healthy()))
        self._phase = "reading everything at every node"
        from_s = self.clock()
        unread = await finale.read_all([*self._recent])
        observing.cancel()
        if self._audit is not None and not any(unread.values()):
            self._phase = "waiting until the groups are at rest"
            await self._audit.finish()
        groups = await finale.settle_groups()
        last = await finale.settle()
        self._observer.safety.finish(last)
        finals = [
            event
            for event in self._events
            if event.type is EventType.OK and event.f == "read" and event.time_s >= from_s
        ]
        checks = [
            *mended,
            judge.progress(first_write_s, unread, finale.bound_s),
            presence(self._events, finals, self._plan.model, self._observer.safety.leaders.values()),
        ]
        checks += await finale.compare(last) + groups
        if self._listeners is not None:
            self._phase = "waiting until all watchers have heard everything"
            checks.append(await self._hear_all(self._listeners))
        self._phase = "waiting until all see each other"
        checks.append(await finale.see_each_other())
        if self._renewals is not None:
            checks.append(await self._renewals.check())
        if self._backups is not None:
            self._phase = "restoring the backups"
            self._glance()
            self._held.append(self._backups.assumption())
            checks += await self._backups.checks(self._events)
        return checks

    async def _hear_all(self, listeners: Watchers) -> Check:
        client = self._target.system.client(READ_S)
        try:
            return await listeners.finish(client, pair(self._events), is_sharded=self._audit is not None)
        finally:
            await client.close()

    async def _freeze(self) -> None:
        """Every process stands still as it is; the data and the logs tell the rest."""
        for reader in self._readers:
            reader.cancel()
        running = [sample.node for sample in self._world.view.samples.values() if sample.process != "dead"]
        with suppress(HarnessError):
            await self._target.system.pause(running)

    async def _wait_violation(self) -> None:
        await self._checker.violated.wait()
        self._violated()

    def _violated(self) -> None:
        if self._stopped_at_s is None:
            self._stopped_at_s = self.clock()
        if not self._keep_going and self._phase in ("chaos", "last faults"):
            self._stop.set()

    def _verdict(self, checks: list[Check], work: Check, elapsed_s: float) -> Verdict:
        safety = self._observer.safety
        due = judge.due(self._plan.faults, self._records, elapsed_s)
        if self._plan.is_steady:
            planned, due = len(due), [each for each in due if each[0].number not in self._nemesis.skipped]
            self._held.append(judge.pace(planned, len(due)))
        for record in judge.not_begun(due):
            self._note_fault(record)
        checks = [
            *checks,
            *safety.checks(),
            *(self._audit.checks() if self._audit else []),
            *([self._order.check()] if self._order.is_promised else []),
            judge.crashes(self._target.system.crashes()),
            work,
        ]
        if not self._stop.is_set():  # what was cut short was no test of its faults, and found something all the same
            checks.append(judge.harmed(len(due), sum(not idle for _, idle in due)))
        self._held += [
            judge.fired(due),
            judge.rate(self._plan.rate, self._clients.punctuality.succeeded, elapsed_s),
            judge.sequential(self._events),
            judge.awake(self._now.lost_s),
        ]
        return judge.verdict(checks, self._held, self._statistics(checks, elapsed_s))

    def _statistics(self, checks: Sequence[Check], elapsed_s: float) -> dict[str, Any]:
        recorder, punctuality = self._recorder, self._clients.punctuality
        found: dict[str, Any] = judge.figures(
            recorder.counts, recorder.latencies_s, elapsed_s, self._records, list(self._observer.safety.leaders)
        )
        found["late"] = {
            "begun": punctuality.begun,
            "succeeded": punctuality.succeeded,
            "late": punctuality.late,
            "latest_s": round(punctuality.latest_s, 3),
            "undone": punctuality.undone,
        }
        found["succeeded_per_s"] = judge.per_s(punctuality.succeeded, elapsed_s)
        found["network"] = self._target.network.name if self._target.network else ""
        if self._stopped_at_s is not None:
            found["violation_seen_s"] = round(self._stopped_at_s, 3)
            times = [check.time_s for check in checks if check.validity is Validity.INVALID and check.time_s]
            if times:
                found["verdict_delay_s"] = round(self._stopped_at_s - min(times), 3)
        return found

    async def _read_at(self, nodes: Sequence[str]) -> None:
        """Recorded reads of the keys used last, under way when this returns."""
        keys = [*self._recent][-WAKING_KEYS:]
        for node in nodes:
            for key in keys:
                reader = self._group.create_task(self._reads.read(node, [key]))
                self._readers.add(reader)
                reader.add_done_callback(self._readers.discard)
        await asyncio.sleep(0)

    async def _press(self, node: str, writes: int, size_bytes: int) -> None:
        await press(partial(self._target.client_at, node), writes, size_bytes)

    def _note_key(self, event: Event) -> None:
        if event.key is not None and event.type is EventType.INVOKE:
            self._recent.pop(event.key, None)
            self._recent[event.key] = None  # the newest last

    def _note_fault(self, record: FaultRecord) -> None:
        self._records.append(record)
        self._files.fault(record)

    def _looked(self) -> None:
        self._files.flush()
        if self._observer.looks % CRASHES_EVERY == 0:
            self._crashed = self._crashed or bool(self._target.system.crashes())
        # That a damaged disk forgot something is a violation, and the run goes on to show what is lost by it.
        excepted = DURABLE if self._world.damaged.hit else ""
        if any(check.name != excepted for check in self._violations()) or self._crashed:
            self._violated()
        self._glance()

    def _violations(self) -> list[Check]:
        """What was found so far, in the history and beside it."""
        order = self._order.violation
        judged = [check for check in self._checker.word.checks if check.validity is Validity.INVALID]
        audited = self._audit.violations if self._audit else []
        return [*judged, *audited, *self._observer.safety.violations.values(), *([order] if order else [])]

    def _glance(self) -> None:
        view, violations = self._world.view, self._violations()
        counts = self._recorder.counts
        self._watch(
            Progress(
                phase=self._phase,
                elapsed_s=max(0.0, self.clock()),
                duration_s=self._plan.duration_s,
                counts={str(type): counts[type] for type in EventType},
                faults=tuple(self._nemesis.active.values()),
                leader=view.leader,
                term=view.term,
                judged=self._checker.word.judged,
                told=len(self._events),
                validity=Validity.INVALID if violations else self._checker.word.validity,
                violation=next((check.sentence for check in violations), ""),
            )
        )
