"""An adapter's store in this process, with all that a connection can have and bugs to switch on: for virtual time."""

import asyncio
import random
from collections.abc import AsyncGenerator, Collection, Sequence
from dataclasses import replace
from pathlib import Path

from dkv_harness.chaos.run import Run
from dkv_harness.checker.promises.ladder import Promise
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.experiment.files import RunFiles
from dkv_harness.experiment.target import adapted_target, lacking
from dkv_harness.faults.plan.drawing import draw
from dkv_harness.history.records import NodeSample, Verdict
from dkv_harness.survey.survey import Survey
from dkv_harness.systems import Adapter, Change, Conflict, Connection, Mismatch, Node, Transaction, Version
from dkv_harness.systems.supervised.adapted import AdaptedSystem

from tests.harness.chaos.runs import MANIFEST
from tests.harness.local_checker import LocalChecker
from tests.harness.surveys import survey_from
from tests.harness.virtual_time import run


class Memory(Adapter):
    """``log`` has every change; its place there, from 1, is its revision."""

    operations = ("read", "write", "cas", "delete", "transaction", "watch", "lock")

    def __init__(self, bugs: Collection[str] = ()) -> None:
        super().__init__()
        self.bugs, self.rng = bugs, random.Random(1)
        self.log: list[tuple[str, str | None]] = []
        self.leases: dict[str, float] = {}
        """When each lock that is held becomes free."""

    def command(self, node: Node, nodes: Sequence[Node]) -> list[str]:
        return []

    async def connect(self, node: Node, nodes: Sequence[Node]) -> Connection:
        return MemoryConnection(self)

    async def travel(self) -> None:
        await asyncio.sleep(self.rng.uniform(0.001, 0.02))

    def get(self, key: str, revision: int | None = None) -> Version:
        changes = reversed([*enumerate(self.log[:revision], 1)])
        return next((Version(value, place) for place, (its, value) in changes if its == key), Version(None))

    def put(self, key: str, value: str | None) -> Version:
        self.log.append((key, value))
        return Version(value, len(self.log))


class MemoryConnection(Connection):
    def __init__(self, store: Memory) -> None:
        self._store = store

    async def read(self, key: str) -> Version:
        await self._store.travel()
        return self._store.get(key)

    async def write(self, key: str, value: str) -> Version:
        await self._store.travel()
        return self._store.put(key, value)

    async def cas(self, key: str, expected: Version, value: str) -> Version:
        if (await self.read(key)).value != expected.value:
            raise Mismatch
        return self._store.put(key, value)

    async def delete(self, key: str) -> None:
        if (await self.read(key)).value is not None:
            self._store.put(key, None)

    async def begin(self) -> Transaction:
        return MemoryTransaction(self._store)

    async def watch(self, prefix: str, after: int) -> AsyncGenerator[Change]:
        """It breaks off after some changes."""
        log, bugs = self._store.log, self._store.bugs
        first = after + 1 + (after > 0) * (("resumes late" in bugs) - ("resumes early" in bugs))
        for revision in range(first, first + 20):
            while len(log) < revision:
                await self._store.travel()
            if log[revision - 1][0].startswith(prefix):
                yield Change(*log[revision - 1], revision)
        raise ConnectionResetError

    async def lock(self, name: str, ttl_s: int) -> tuple[str, float]:
        store, now = self._store, asyncio.get_running_loop().time
        await store.travel()
        while store.leases.get(name, 0.0) > now() and "grants twice" not in store.bugs:
            await store.travel()
        held = store.leases[name] = now() + ttl_s
        if "answers late" in store.bugs:
            await asyncio.sleep(ttl_s)
        return name, held

    async def unlock(self, held: tuple[str, float]) -> None:
        if self._store.leases.get(held[0]) == held[1]:
            del self._store.leases[held[0]]

    def close(self) -> None: ...


class MemoryTransaction(Transaction):
    def __init__(self, store: Memory) -> None:
        self._store, self._revision = store, len(store.log)
        self._read: set[str] = set()
        self._written: dict[str, str] = {}

    async def read(self, key: str) -> str | None:
        await self._store.travel()
        self._read.add(key)
        revision = None if "no snapshot" in self._store.bugs else self._revision
        return self._written.get(key, self._store.get(key, revision).value)

    async def write(self, key: str, value: str) -> None:
        self._written[key] = value

    async def commit(self) -> None:
        store = self._store
        await store.travel()
        checked = self._written if "checks only writes" in store.bugs else self._read
        if self._written and any(store.get(key).token > self._revision for key in checked):
            raise Conflict
        is_lost = "loses last appends" in store.bugs and any("healed" in value for value in self._written.values())
        for key, value in () if is_lost else self._written.items():
            store.put(key, value)


class MemorySystem(AdaptedSystem):
    """Three nodes without processes."""

    nodes = ("n1", "n2", "n3")

    async def start(self, stopwatch: None = None) -> None:
        self.layout = tuple(Node(number, "nowhere", 0) for number in (1, 2, 3))
        self._rng = random.Random(1)

    async def survey(self, *, digests: bool = False) -> Survey:
        return survey_from(NodeSample(time_s=0.0, node=name, process="running", role="member") for name in self.nodes)

    async def launch(self, names: Sequence[str]) -> None: ...

    pause = resume = launch


def judged(path: Path, workload: str, bugs: Collection[str] = (), promise: str = "linearizable") -> Verdict:
    """Of a chaos run without faults, which is the same each time."""
    pair = draw(
        seed=1,
        duration_s=3,
        nodes=3,
        kinds=(),
        workload=workload,
        clients=6,
        rate=80,
        system="memory",
        without=lacking(Memory, workload),
    )

    async def body() -> Verdict:
        system = MemorySystem(Memory(bugs), RunDir(path / "cluster"), ClusterSpec(system="memory"))
        target = replace(adapted_target(system, None, workload), promise=promise)
        files, checker = RunFiles(path, MANIFEST, *pair), LocalChecker(pair[0].model, Promise(promise))
        return await Run(target, *pair, files, checker, lambda _: None, now=asyncio.get_running_loop().time).run()

    return run(body())
