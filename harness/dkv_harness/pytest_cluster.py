"""A cluster for somebody's own test: recorded clients, faults by plan or by hand, and a verdict at the end.

The test is the workload. The cluster is started, and its faults run, in a thread of their own, so that a test may be
a coroutine, whose thread has a loop that runs already. Beside the faults an observer watches what nodes say of
themselves; ``judge`` ends and heals them first, and has an epilogue. Law: whatever the test does, no process outlives
``stop``.
"""

from __future__ import annotations

import asyncio
import itertools
import platform
import random
import threading
import warnings
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Self, TypeVar

from msgspec.structs import replace

from dkv.client import AsyncClient, Client
from dkv.slots import HOME, slot_of
from dkv_harness.chaos import judge
from dkv_harness.chaos.fault_blocks import DkvNodes, FaultBlock, FaultBlocks, ForeignNodes, Step
from dkv_harness.chaos.files import CLUSTER, Manifest, RunFiles
from dkv_harness.chaos.finale import BOUND_S, GROUPS_BOUND_S, MEND_BOUND_S, epilogue
from dkv_harness.chaos.judge import due, fired
from dkv_harness.chaos.nemesis import Nemesis
from dkv_harness.chaos.observer import Observer
from dkv_harness.chaos.rig import abilities, build
from dkv_harness.chaos.safety import Safety
from dkv_harness.checker.checker import Checker, checks, explanations
from dkv_harness.cluster import moves, ports, roster, startup
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.damage import DamageKind
from dkv_harness.cluster.exchange import Credentials
from dkv_harness.cluster.layout import Layout
from dkv_harness.cluster.partitions import DELAY_S_MAX
from dkv_harness.cluster.rundir import RunDir
from dkv_harness.cluster.waking import BEAT_S, WakingClock, beats
from dkv_harness.errors import UsageError
from dkv_harness.faults.catalog import asked
from dkv_harness.faults.fault import Fault
from dkv_harness.faults.world import View
from dkv_harness.history.operations import MISMATCH
from dkv_harness.history.records import Check, FaultRecord, Validity, Verdict
from dkv_harness.plan.drawing import draw
from dkv_harness.recorded_client import RecordedClient, unrecorded_writer
from dkv_harness.report import files as reports
from dkv_harness.system import Shape
from dkv_harness.systems import registry
from dkv_harness.systems.adapter import Adapter
from dkv_harness.workloads.by_hand import AsyncStoreClient, StoreClient
from dkv_harness.workloads.recorder import Recorder

T = TypeVar("T")

RECENT_EVENTS = 10
"""Faults that move slots prefer those of the keys in so many last events."""
CLIENT_S = 5.0
LONGEST_S = 86_400.0
"""For faults, as of `dkv-harness chaos`: a day."""
HEAL_S = 30.0
"""For faults to be taken back: a node that was killed starts again."""
EPILOGUE_S = 3 * BOUND_S + GROUPS_BOUND_S + MEND_BOUND_S + HEAL_S
"""For what follows the test; each step of it has a bound of its own."""

TOO_SHORT = "the test was over before any of its faults began: work `while cluster.tormented:` to meet them"


class History:
    """What the clients saw. ``again``: the command that repeats it, for whoever reads a failure."""

    def __init__(self, decide: Callable[[], Verdict], path: Path, again: str) -> None:
        self._decide, self._path, self._again = decide, path, again

    def assert_linearizable(self) -> Verdict:
        """Ends the faults and judges what was done. AssertionError with the sentence, the report and the command."""
        verdict = self._decide()
        if verdict.validity is not Validity.VALID:
            text = (self._path / reports.TEXT).read_text("utf-8")
            page = self._path / reports.PAGE
            raise AssertionError(f"{verdict.sentence}\n\nreport: {page}\nagain:  {self._again}\n\n{text}")
        return verdict


def _manifest(
    system: str, n: int, seed: int, again: str, node_command: str | None, *, tls: bool, tokens: bool
) -> Manifest:
    return Manifest(
        versions={"python": platform.python_version()},
        git="",
        command=again,
        seed=seed,
        system=system,
        nodes=tuple(f"n{number}" for number in range(1, n + 1)),
        network="hook",
        host={"system": platform.platform()},
        began=datetime.now(UTC).isoformat(timespec="seconds"),
        node_command=node_command,
        again=again,
        tls=tls,
        tokens=tokens,
    )


def _check_arguments(n: int, force: bool, port_offset: int, node_command: str | None, time_s: float) -> None:
    """Raises HarnessError for a cluster that cannot be."""
    roster.check_count(n)
    if not force:
        startup.check_room(n)
    ports.offsets(port_offset)  # refuses one that no cluster can have
    if node_command is not None:
        startup.words_of(node_command)
    if not 0 < time_s <= LONGEST_S:  # nor is nan
        raise UsageError(f"time_s is the seconds in which there are faults, up to {LONGEST_S:g}, not {time_s:g}")


class ClusterUnderTest(ABC):
    """``seed``: of the faults; the same plan each time. ``force``: more nodes than this machine can be expected to
    hold."""

    def __init__(
        self,
        path: Path,
        n: int,
        *,
        faults: str,
        seed: int,
        time_s: float,
        again: str,
        node_command: str | None = None,
        port_offset: int = 0,
        force: bool = False,
        system: str | type[Adapter] = "dkv",
        groups: int | str = 1,
        replicas: int | None = None,
        zones: Sequence[str] = (),
        tls: bool = False,
        tokens: bool = False,
    ) -> None:
        layout = Layout(groups, replicas, tuple(zones))
        _check_arguments(n, force, port_offset, node_command, time_s)
        kinds, name = asked(faults, abilities(system, has_kernel=False), n, layout), registry.name_of(system)
        self._plan, _ = draw(
            seed=seed, duration_s=time_s, nodes=n, kinds=kinds, workload="register", clients=1, rate=1.0, system=name
        )
        manifest = _manifest(name, n, seed, again, node_command, tls=tls, tokens=tokens)
        self._files = RunFiles(path, manifest, self._plan, [])
        with ExitStack() as undo:
            undo.callback(self._files.close)
            self._rig = build(
                system,
                path / CLUSTER,
                n,
                kernel=None,
                port_offset=port_offset,
                node_command=node_command,
                settings=self._plan.settings,
                layout=layout,
                tls=tls,
                tokens=tokens,
            )
            undo.pop_all()
        self.cluster = Cluster(RunDir(path / CLUSTER), random.Random(seed), lambda _: None)
        """Its verbs (kill, pause, start, …) by hand."""
        self.history = History(self.judge, path, again)
        self._now = WakingClock()
        self._origin_s = self._now()
        self._safety = Safety(self._rig.exact_terms, self._rig.log_indexes)
        self._records: list[FaultRecord] = []
        self._ending, self._calm = threading.Event(), threading.Event()
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="dkv-trial")
        self._runner = asyncio.Runner()  # of that thread alone: one loop for the faults and what follows them
        self._torment: Future[None] | None = None
        self._resuming = threading.Lock()
        self._is_stopped = False
        self._calm_s = 0.0
        self._verdict: Verdict | None = None
        self._judged = 0  # events of the history that the verdict is on
        self._epilogues: list[range] = []  # the places in the history of the testbed's own events
        self._addresses_known = False

    def start(self) -> None:
        """Returns when every node votes; faults begin now. Raises HarnessError."""
        # In the thread that lives until ``stop``: the kernel ends the nodes with the thread that started them.
        self._thread.submit(lambda: self._runner.run(self._rig.system.start())).result()
        names = self._names()
        self._origin_s = self._now()
        self._witness = RecordedClient(self._now, self._origin_s, lambda address: names.get(address, address))
        world = self._rig.world(self._now)
        world.busy_keys = lambda: [event.key for event in self._witness.events[-RECENT_EVENTS:] if event.key]
        self._observer = Observer(world, self._clock, self._files.sample, self._files.flush, self._safety)
        world.look = partial(self._observer.look, digests=False)
        self._torment = self._thread.submit(lambda: self._runner.run(self._tormented(self._plan.faults)))
        self._blocks = FaultBlocks(
            self._nodes(),
            self.cluster.rng,
            world,
            self._run,
            self._clock,
            self._files.fault,
            is_calm=lambda: not (self._plan.faults and self.tormented),
            numbers=itertools.count(max((fault.number for fault in self._plan.faults), default=0) + 1),
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def tormented(self) -> bool:
        """Whether a fault of the plan is on or still to come: ``while cluster.tormented:`` meets all of them."""
        return not self._calm.is_set()

    @property
    def addresses(self) -> list[str]:
        """REST, of all nodes. What other clients do there is not recorded."""
        self._addresses_known = True
        return list(self._names())

    def _names(self) -> dict[str, str]:
        known = self.cluster.run_dir.load()
        assert known is not None, "the cluster was started"
        return {node.rest: node.name for node in known.nodes}

    @abstractmethod
    def _nodes(self) -> DkvNodes | ForeignNodes: ...

    def cut(self, nodes: str, others: str | None = None, *, one_way: bool = False) -> FaultBlock:
        """Within the block no message passes between ``nodes`` and ``others``, by default all the rest. With
        ``one_way`` only what ``nodes`` send is lost. Clients reach every node as before."""
        return FaultBlock(self._blocks.on_links(nodes, others, None, one_way=one_way))

    def slow(self, nodes: str, others: str | None = None, *, delay_s: float, one_way: bool = False) -> FaultBlock:
        """Within the block the messages that ``cut`` would lose arrive ``delay_s`` later."""
        if not 0 < delay_s <= DELAY_S_MAX:
            raise UsageError(f"delay_s is in seconds, above 0 and up to {DELAY_S_MAX:g}, not {delay_s:g}")
        return FaultBlock(self._blocks.on_links(nodes, others, Shape(delay_s=delay_s), one_way=one_way))

    def pause(self, nodes: str) -> FaultBlock:
        """Within the block these processes stand still (SIGSTOP), and their connections stay open."""
        return FaultBlock(self._blocks.on_nodes("pause", nodes))

    def kill(self, nodes: str) -> FaultBlock:
        """Within the block these processes are dead (SIGKILL). Afterwards they start again from their data."""
        return FaultBlock(self._blocks.on_nodes("kill", nodes))

    def fill_disk(self, nodes: str) -> FaultBlock:
        """Within the block these nodes' writes fail as on a full disk. The real disk is not filled."""
        return FaultBlock(self._blocks.on_nodes("disk-full", nodes, full=True))

    def corrupt(
        self, nodes: str, kind: str = "flip-bit", *, file: str | None = None, offset: int | None = None
    ) -> FaultBlock:
        """Within the block these processes are dead, and a file of each is damaged as by ``dkv-harness corrupt``.
        Afterwards they start from what is left. Raises Refused unless they are a minority in every group."""
        if kind not in tuple(DamageKind):
            raise UsageError(f"no damage is called {kind!r}: there are {', '.join(DamageKind)}")
        if offset is not None and offset < 0:
            raise UsageError(f"offset counts bytes from the beginning of the file, so it cannot be {offset}")
        return FaultBlock(self._blocks.on_nodes(kind, nodes, file=file, offset=offset))

    def _run(self, step: Step) -> object:
        """In the loop of the faults. ``heal`` ends that loop, so the next test of a shared cluster resumes it."""
        with self._resuming:
            if self._ending.is_set():
                self.heal()
                self._ending.clear()
                self._verdict = None
                self._torment = self._thread.submit(lambda: self._runner.run(self._tormented(())))
        return _await(asyncio.run_coroutine_threadsafe(step(), self._runner.get_loop()), HEAL_S)

    def heal(self) -> None:
        """End the faults and take back what is still on. TimeoutError if that does not come about."""
        self._ending.set()
        if self._torment is not None:
            _await(self._torment, HEAL_S)

    def judge(self) -> Verdict:
        """Of everything so far; the reports are written. What is done after it needs another one."""
        self.heal()
        if self._verdict is None or len(self._witness.events) != self._judged:
            done, first = self._acknowledged(), len(self._witness.events)
            following = self._thread.submit(lambda: self._runner.run(self._following()))
            found = _await(following, EPILOGUE_S + (self._rig.recovery_s or 0.0))
            self._epilogues.append(range(first, len(self._witness.events)))
            self._verdict = self._decided([*found, done])
            self._files.verdict(self._verdict)
            reports.write(self._files.path)
        if self._plan.faults and not self._records:  # last: it is an error where somebody's pytest makes it one
            warnings.warn(TOO_SHORT, stacklevel=3)
        return self._verdict

    def _acknowledged(self) -> Check:
        """Whether enough of the test's own operations succeeded. A cas that met another value is no failure."""
        counts = Counter(
            "mismatch" if event.error == MISMATCH else event.type
            for place, event in enumerate(list(self._witness.events))
            if not any(place in epilogue for epilogue in self._epilogues)
        )
        return judge.acknowledged(counts["ok"], counts["invoke"] - counts["mismatch"])

    def _with_suspicion(self, check: Check) -> Check:
        """A violation also says whether a writer outside the history may be its cause."""
        if check.validity is not Validity.INVALID:
            return check
        suspicion = unrecorded_writer(self._witness.events, check.key, addresses_known=self._addresses_known)
        return replace(check, sentence=f"{check.sentence.rstrip('.')}. {suspicion}") if suspicion else check

    def _decided(self, found: list[Check]) -> Verdict:
        events = list(self._witness.events)
        checker = Checker("register")
        for event in sorted(events, key=lambda event: event.time_s):
            checker.feed(event)
        for event in sorted(events[self._judged :], key=lambda event: event.time_s):
            self._files.event(event)
        self._judged = len(events)
        judgement = checker.verdict()
        found = [
            *map(self._with_suspicion, checks(judgement, explanations(checker, judgement))),
            *found,
            *self._safety.checks(),
            judge.crashes(self._rig.system.crashes()),
        ]
        held = [fired(due(self._plan.faults, self._records, self._calm_s))]
        return judge.verdict(found, held, {"operations": sum(event.type == "invoke" for event in events)})

    def stop(self) -> None:
        """End every process; the files stay. A second call does nothing."""
        if self._is_stopped:
            return
        self._is_stopped = True
        try:
            self.heal()
        finally:
            self._files.close()
            with ThreadPoolExecutor(1) as free:  # the other one may be stuck in a fault
                free.submit(lambda: asyncio.run(self._rig.system.stop())).result()
            self._thread.submit(self._runner.close)
            self._thread.shutdown(wait=False)

    # ---- the thread of faults

    def _clock(self) -> float:
        return self._now() - self._origin_s

    async def _tormented(self, planned: Sequence[Fault]) -> None:
        nemesis = Nemesis(self._observer.world, self._plan.seed, self._clock, self._note)
        await self._observer.look(digests=False)
        async with asyncio.TaskGroup() as group:
            watching = [group.create_task(self._observer.run()), group.create_task(self._now.beat())]
            faults = group.create_task(nemesis.run(planned))
            faults.add_done_callback(lambda _: self._calm.set())
            while not self._ending.is_set():  # noqa: ASYNC110 - set by another thread
                await asyncio.sleep(0.05)
            self._calm_s = self._calm_s or self._clock()
            faults.cancel()
            await asyncio.wait((faults,))
            await self._observer.world.heal_all()
            for task in watching:
                task.cancel()

    async def _following(self) -> list[Check]:
        beating = asyncio.create_task(self._now.beat())
        try:
            return await epilogue(self._rig, self._plan, self._observer, self._witness, self._clock)
        finally:
            beating.cancel()

    def _note(self, record: FaultRecord) -> None:
        self._records.append(record)
        self._files.fault(record)


class PytestCluster(ClusterUnderTest):
    """A cluster of dkv, with dkv's own clients."""

    @property
    def ca(self) -> Path | None:
        """The certificate of the authority that clients have to trust; None without ``tls``."""
        return self._user.ca

    @property
    def token(self) -> str | None:
        """The clients' token, which reads and writes all keys; None without ``tokens``."""
        return self._user.token

    @property
    def root_token(self) -> str | None:
        """The token that may do everything, such as make other tokens; None without ``tokens``."""
        return self.cluster.credentials.token

    @property
    def _user(self) -> Credentials:
        assert self._rig.shards is not None, "the rig of dkv has its system"
        return self._rig.shards.user

    def client(self, timeout_s: float = CLIENT_S) -> Client:
        """One for one thread, recorded."""
        return self._witness.client([*self._names()], timeout_s, self.token, self.ca)

    def async_client(self, timeout_s: float = CLIENT_S) -> AsyncClient:
        """One for any number of tasks, recorded as well."""
        return self._witness.async_client([*self._names()], timeout_s, self.token, self.ca)

    def group_of(self, key: str) -> int:
        """The group that has this key now, as for the selector ``leader:GROUP``."""
        table = self.cluster.survey().table
        return table.slots[slot_of(key)] if table else HOME

    def move(self, key: str, group: int) -> None:
        """Move the slot of this key, and return when that group serves it. Raises HarnessError."""
        moves.move_slots(self.cluster, [slot_of(key)], group)

    def _nodes(self) -> DkvNodes:
        return DkvNodes(self.cluster)


class ForeignCluster(ClusterUnderTest):
    """A cluster of another system, with clients that use its adapter."""

    def client(self, timeout_s: float = CLIENT_S) -> StoreClient:
        """One for one thread, recorded."""
        return StoreClient(self.async_client(timeout_s))

    def async_client(self, timeout_s: float = CLIENT_S) -> AsyncStoreClient:
        """One for any number of tasks, recorded as well."""
        recorder = Recorder(self._clock, (self._witness.events.append,), processes=self._witness.processes)
        return AsyncStoreClient(lambda: self._rig.system.client(timeout_s), recorder)

    def _nodes(self) -> ForeignNodes:
        def view() -> View:
            self._run(lambda: self._observer.look(digests=False))
            return self._observer.world.view

        return ForeignNodes(view, self._rig.recovery_s or BOUND_S)


def _await(future: Future[T], patience_s: float) -> T:
    """Its result. Raises TimeoutError."""
    for _ in beats(patience_s):
        if wait((future,), BEAT_S).done:
            break
    return future.result(0)
