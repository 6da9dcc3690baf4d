"""``Requests`` sends the episodes' own reads and writes to single nodes, and records them in the history."""

import asyncio
import itertools
from collections.abc import Sequence

from dkv_harness.experiment.experiment import Experiment
from dkv_harness.experiment.final_phase import MUTATIONS
from dkv_harness.faults.plan.plan import PlannedOperation
from dkv_harness.history.events import EventType
from dkv_harness.interfaces import Client
from dkv_harness.systems.clients.dkv_client import DkvClient
from dkv_harness.workloads.operations import perform

TIMEOUT_S = 0.5
"""The timeout of a request that need not succeed. It outlasts the election that follows an interruption."""
BURST_GAP_S = 0.003


class Requests:
    """Sends the episodes' own reads and writes to single nodes, and records them in the history.

    Each episode uses new keys. That limits the number of operations with an unknown outcome on one key, which would
    slow down the linearizability checker. Invariant: a request is never cancelled by its caller, so that its outcome
    reaches the history.
    """

    def __init__(self, experiment: Experiment, tasks: asyncio.TaskGroup) -> None:
        self._experiment = experiment
        self._tasks = tasks
        self._values = itertools.count(1)
        self.episode = 0
        self.sent = 0
        self.succeeded = 0

    @property
    def keys(self) -> tuple[str, str]:
        """The current episode's two keys.

        The first is written in each step to check that the majority serves. The second is used for bursts of requests.
        """
        return f"e{self.episode}", f"e{self.episode}-burst"

    async def read(self, node: str, key: str, timeout_s: float) -> bool:
        return await asyncio.shield(self._start(node, self._read(key), timeout_s))

    async def write(self, node: str, key: str, timeout_s: float) -> bool:
        return await asyncio.shield(self._start(node, self._write(key), timeout_s))

    def start_read(self, node: str) -> None:
        """Start a read at ``node`` of the key that was last written to check a majority. Do not wait for the answer."""
        self._start(node, self._read(self.keys[0]), 2 * TIMEOUT_S, is_retried=False)

    def start_burst(self, leader: str, readers: Sequence[str], count: int) -> None:
        """Start ``count`` writes at the leader, and as many reads spread over the ``readers``. None is retried."""
        self._tasks.create_task(self._burst(leader, readers, count))

    async def fill(self, leader: str, count: int) -> bool:
        """Lengthen the log by writing ``count`` entries at the leader. Return whether they were all written."""
        client = self._experiment.target.client_at(leader, TIMEOUT_S)
        key = f"e{self.episode}-fill"
        writes = [self._write(key) for _ in range(count)]
        return await asyncio.shield(self._tasks.create_task(self._run(client, writes)))

    async def _burst(self, leader: str, readers: Sequence[str], count: int) -> None:
        key = self.keys[1]
        for reader in itertools.islice(itertools.cycle(readers), count):
            self._start(leader, self._write(key), TIMEOUT_S, is_retried=False)
            self._start(reader, self._read(key), TIMEOUT_S, is_retried=False)
            await asyncio.sleep(BURST_GAP_S)

    def _read(self, key: str) -> PlannedOperation:
        return PlannedOperation(0.0, 0, "read", key)

    def _write(self, key: str) -> PlannedOperation:
        f = MUTATIONS[self._experiment.plan.model]
        return PlannedOperation(0.0, 0, f, key, 1 if f == "increment" else f"e{next(self._values)}")

    def _start(
        self, node: str, operation: PlannedOperation, timeout_s: float, *, is_retried: bool = True
    ) -> asyncio.Task[bool]:
        client = self._experiment.target.client_at(node, timeout_s)
        if not is_retried and type(client) is DkvClient:  # The subclasses' operations need ids.
            client.try_once()
        return self._tasks.create_task(self._run(client, [operation]))

    async def _run(self, client: Client, operations: Sequence[PlannedOperation]) -> bool:
        experiment = self._experiment
        actor = experiment.recorder.actor()
        try:
            for operation in operations:
                self.sent += 1
                if await perform(operation, experiment.plan.model, client, actor, experiment.known) is not EventType.OK:
                    return False
                self.succeeded += 1
            return True
        finally:
            await client.close()
