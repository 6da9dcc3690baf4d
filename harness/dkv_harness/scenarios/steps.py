"""A ``Scenario`` is the experiment of ``dkv-harness scenario``: it follows a script, an operator's procedure, under
load.

It gives the script its steps, its waits and its clients. A script goes from condition to condition and not by the
clock, so it proves the same on a slow machine.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from dkv_harness.cluster.shards import Table
from dkv_harness.errors import HarnessError
from dkv_harness.experiment.checks import SHOWN_MAX
from dkv_harness.experiment.experiment import Experiment
from dkv_harness.experiment.invariants import Invariants
from dkv_harness.history.events import EventType
from dkv_harness.history.records import Check, FaultRecord, Phase, Validity, Verdict
from dkv_harness.system import Unrestorable
from dkv_harness.systems.dkv import DkvSystem
from dkv_harness.workloads.random_clients import RandomClients

SHARES, PAUSE_S = {"write": 0.5, "read": 0.3, "cas": 0.15, "delete": 0.05}, 0.02
"""About 200 operations a second in all, which leave a processor to the nodes that start."""
KEYS, KEY_OPERATIONS = 4, 25
"""So many keys are in use at a time, and one is retired after so many operations: a loss is not written over."""
SERVED = 100
"""Operations that must succeed between two steps."""
WAIT_S, POLL_S = 60.0, 0.1
STEPS = "every step worked"

Script = Callable[["Scenario"], Awaitable[None]]


class Scenario:
    """A script acts on ``system`` and adds to ``checks``. ``say`` tells a person of each step."""

    def __init__(self, experiment: Experiment, system: DkvSystem, say: Callable[[str], None]) -> None:
        self._experiment, self.system, self._say = experiment, system, say
        self.path, self.clock, self.reads = experiment.files.path, experiment.clock, experiment.reads
        self.checks, self.events = experiment.checks, experiment.events
        self._clients = RandomClients(experiment.recorder, experiment.known, system.client, self._key, SHARES, PAUSE_S)
        self._steps: list[str] = []
        self._prefix = "k"

    async def run(self, script: Script) -> Verdict:
        """Raises HarnessError if the cluster does not start."""
        experiment = self._experiment
        async with experiment.running():
            async with experiment.observing():
                await experiment.run_workload(self._follow(script), keep_going=True)
                if not experiment.is_stopped:
                    self._say(f"{self.clock():5.1f} s  read every key at every node")
                await experiment.finish()
            return experiment.verdict()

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
        self.checks.append(Check(name=name, validity=validity, sentence="; ".join(wrong[:SHOWN_MAX]), detail=detail))

    @asynccontextmanager
    async def load(self, timeout_s: float) -> AsyncIterator[None]:
        """Inside, clients of all nodes are at work. Each finishes its last operation at the end."""
        async with self._clients.running([timeout_s]):
            await self.served()
            yield

    async def served(self) -> None:
        """Wait until the clients got some more work done."""
        counts = self._experiment.recorder.counts
        enough = counts[EventType.OK] + SERVED
        async for _ in self.polls():
            if counts[EventType.OK] >= enough:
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
        """The leader's name; it waits for an election."""
        async for _ in self.polls():
            if leaders := [sample for sample in await self.system.observe() if sample.role == "leader"]:
                return max(leaders, key=lambda sample: sample.term).node
        raise StepFailed(f"there was no leader for {WAIT_S:g} s")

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
        observer, order = self._experiment.observer, self._experiment.order
        await observer.look(digests=False)  # A look that is under way still belongs to the old cluster.
        self.checks += observer.invariants.violations.values()
        observer.invariants = Invariants()
        order.floor = order.newest
        self._prefix = "new-k"
        self._experiment.keys.clear()

    async def _follow(self, script: Script) -> None:
        failures = []
        try:
            await script(self)
        except* StepFailed as group:
            failures = [str(error) for error in group.exceptions]
        self.expect(STEPS, failures, steps=self._steps)
        self._experiment.is_stopped = bool(failures)

    def _key(self, number: int, rng: random.Random) -> str:
        return f"{self._prefix}{number // KEY_OPERATIONS + rng.randrange(KEYS)}"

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
        self._experiment.record_fault(record)


class StepFailed(Exception):
    """The procedure cannot go on, because dkv did not do what its manual says."""
