"""A ``Scenario`` is the experiment of ``dkv-harness scenario``: it runs an operator's procedure under load.

The procedure is written as a *script*. That is an async function that uses the scenario's methods to announce steps, to
wait and to run clients. A script waits for conditions and never for fixed times, so it tests the same things on a slow
machine.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from dkv_harness.errors import HarnessError
from dkv_harness.experiment.checks import SHOWN_MAX
from dkv_harness.experiment.experiment import Experiment
from dkv_harness.experiment.invariants import Invariants
from dkv_harness.history.events import EventType
from dkv_harness.history.records import Check, FaultRecord, Phase, Validity, Verdict, declare_check
from dkv_harness.interfaces import Unrestorable
from dkv_harness.survey.shards import Table
from dkv_harness.systems.supervised.dkv import DkvSystem
from dkv_harness.workloads.random_clients import RandomClients

SHARES = {"write": 0.5, "read": 0.3, "cas": 0.15, "delete": 0.05}
PAUSE_S = 0.02
"""Each client's pause between two operations. SHARES has the fraction of each kind of operation.

With this pause the clients make about 200 operations per second, which leaves a core for starting nodes.
"""
KEYS = 4
KEY_OPERATIONS = 25
"""After this many operations, one of the KEYS keys in use is replaced by a new key.

The old key is never written again, so if its last write is lost, no later write hides that.
"""
SERVED = 100
"""The number of client operations that must succeed between two steps of a scenario."""
WAIT_S = 60.0
POLL_S = 0.1
STEPS = declare_check("every step worked", "no step of the procedure fails")

Script = Callable[["Scenario"], Awaitable[None]]


class Scenario:
    """The context in which a scenario's script runs.

    The script acts on ``system`` and adds its results to ``checks``. ``say`` reports each step to the user.
    """

    def __init__(self, experiment: Experiment, system: DkvSystem, say: Callable[[str], None]) -> None:
        self._experiment = experiment
        self.system = system
        self._say = say
        self.path = experiment.files.path
        self.clock = experiment.clock
        self.reads = experiment.reads
        self.checks = experiment.checks
        self.events = experiment.events
        self._clients = RandomClients(experiment.recorder, experiment.known, system.client, self._key, SHARES, PAUSE_S)
        self._steps: list[str] = []
        self._prefix = "k"

    async def run(self, script: Script) -> Verdict:
        """Start the cluster, run the script and return the verdict. Raises HarnessError if the start fails."""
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
        """Announce the ``with`` block as a step, and record it so that the report draws it like a fault.

        A HarnessError inside the block counts as a failure of dkv.
        """
        self._steps.append(sentence)
        self._say(f"{self.clock():5.1f} s  {sentence}")
        self._record(kind, nodes, Phase.INJECT)
        try:
            yield
        except (HarnessError, Unrestorable) as error:
            raise StepFailed(f"{sentence}: {error}") from error
        self._record(kind, nodes, Phase.PROBE)
        self._record(kind, nodes, Phase.HEAL)

    def expect(
        self, name: str, wrong: Sequence[str], key: str | None = None, time_s: float | None = None, **detail: Any
    ) -> None:
        """Add a check called ``name``. ``wrong`` has a message for each problem, and the check passes if it is empty.

        ``key`` and ``time_s`` are those of the first problem, if it concerns a key.
        """
        validity = Validity.INVALID if wrong else Validity.VALID
        sentence = "; ".join(wrong[:SHOWN_MAX])
        self.checks.append(
            Check(name=name, validity=validity, sentence=sentence, key=key, time_s=time_s, detail=detail)
        )

    @asynccontextmanager
    async def load(self, timeout_s: float) -> AsyncIterator[None]:
        """Run clients against all nodes during the ``with`` block. At its end, each client completes its current
        operation.
        """
        async with self._clients.running([timeout_s]):
            await self.served()
            yield

    async def served(self) -> None:
        """Wait until ``SERVED`` more operations have succeeded."""
        counts = self._experiment.recorder.counts
        enough = counts[EventType.OK] + SERVED
        async for _ in self.polls():
            if counts[EventType.OK] >= enough:
                return
        when = f"after the step '{self._steps[-1]}'" if self._steps else "at the start"
        raise StepFailed(f"fewer than {SERVED} operations succeeded within {WAIT_S:g} s {when}")

    async def polls(self, within_s: float = WAIT_S) -> AsyncIterator[None]:
        """Yield every POLL_S, to drive a polling loop, until ``within_s`` have passed."""
        give_up = self.clock() + within_s
        while self.clock() < give_up:
            yield
            await asyncio.sleep(POLL_S)

    async def leader(self) -> str:
        """Return the leader's name, after waiting for an election if necessary."""
        async for _ in self.polls():
            if leader := (await self.system.survey()).leader:
                return leader.name
        raise StepFailed(f"there was no leader for {WAIT_S:g} s")

    async def settled(self) -> Table:
        """Wait until no slot or replica is left to move in a sharded cluster, and return its shard table."""
        async for _ in self.polls():
            if (table := await self.system.table(await self.leader())) and table.version and table.settled:
                return table
        raise StepFailed(f"the Raft groups did not finish rebalancing within {WAIT_S:g} s")

    async def start(self, name: str) -> None:
        """Start a node from its data, and wait for its ``/readyz``."""
        await self.system.launch([name])
        await asyncio.to_thread(self.system.cluster.wait_ready, [name])

    async def new_cluster(self) -> None:
        """Tell the checks that a new cluster has replaced the old one, so its Raft logs need not match the old logs.

        The clients switch to new keys. Revisions are still checked across both clusters. They must not decrease, or a
        ``cas`` with a revision from the old cluster could match a different value in the new one.
        """
        observer = self._experiment.observer
        order = self._experiment.order
        await observer.poll(digests=False)  # A poll that is under way still belongs to the old cluster.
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
            failures = [f"{error} (the nodes are {', '.join(self.system.nodes)})" for error in group.exceptions]
        self.expect(STEPS, failures, steps=self._steps)
        self._experiment.is_stopped = bool(failures)

    def _key(self, number: int, rng: random.Random) -> str:
        return f"{self._prefix}{number // KEY_OPERATIONS + rng.randrange(KEYS)}"

    def _record(self, kind: str, nodes: Sequence[str], phase: Phase) -> None:
        now_s = self.clock()
        fired = True if phase is Phase.PROBE else None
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
    """The procedure cannot go on, because dkv did not behave as its manual says."""
