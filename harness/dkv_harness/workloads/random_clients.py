"""``RandomClients`` run random operations on registers, for as long as a sweep or a scenario needs load.

They are a closed loop without a plan. The clients of a chaos run, which follow a plan, are in ``clients``.
"""

import asyncio
import itertools
import random
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from dkv_harness.faults.plan.plan import PlannedOperation
from dkv_harness.interfaces import Client
from dkv_harness.workloads.operations import Known, perform
from dkv_harness.workloads.recorder import Recorder

WORKLOAD = "register"
CLIENTS = 6


@dataclass
class RandomClients:
    """Closed-loop clients with random operations. No value is written twice, even across several ``running`` blocks."""

    recorder: Recorder
    known: Known
    client: Callable[[float], Client]
    """Makes a client that talks to all nodes, with the given timeout."""
    key: Callable[[int, random.Random], str]
    """Chooses the key for the operation with the given number."""
    shares: Mapping[str, float]
    """The relative frequency of each kind of operation."""
    pause_s: float
    """The pause between two operations of a client."""
    _numbers: Iterator[int] = field(default_factory=itertools.count)

    @asynccontextmanager
    async def running(self, timeouts_s: Sequence[float]) -> AsyncIterator[None]:
        """Run the clients for the duration of the ``async with`` block. On exit each finishes its current operation.

        The clients are given the timeouts in ``timeouts_s``, round-robin.
        """
        over = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            for process, timeout_s in zip(range(CLIENTS), itertools.cycle(timeouts_s)):
                group.create_task(self._work(process, timeout_s, over))
            yield
            over.set()

    async def _work(self, process: int, timeout_s: float, over: asyncio.Event) -> None:
        client = self.client(timeout_s)
        actor = self.recorder.actor()
        rng = random.Random(process)
        try:
            while not over.is_set():
                number = next(self._numbers)
                (f,) = rng.choices([*self.shares], [*self.shares.values()])
                operation = PlannedOperation(0.0, process, f, self.key(number, rng), f"v{number}")
                await perform(operation, WORKLOAD, client, actor, self.known)
                await asyncio.sleep(self.pause_s)
        finally:
            await client.close()
