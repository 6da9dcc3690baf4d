"""``Clients`` runs the operations of a plan.

Each client runs its own operations one after the other, at their planned times. The load is an open loop: a client that
is late starts its next operation at once and skips nothing. ``Punctuality`` counts the late operations, and those that
had not begun when the time ran out.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from dkv_harness.faults.plan.plan import PlannedOperation
from dkv_harness.history.events import EventType
from dkv_harness.interfaces import Client
from dkv_harness.workloads.operations import Known, perform
from dkv_harness.workloads.recorder import Recorder

LATE_S = 0.1
"""The delay beyond which an operation counts as late."""
SHORT_TIMEOUT_EVERY = 3
SHORT_TIMEOUT_S = 0.3
"""The timeout for every third client (see SHORT_TIMEOUT_EVERY). It is far shorter than an election.

Such a client gives up on the old leader early, and reaches the new leader while other clients still wait for the old
one.
"""


@dataclass
class Punctuality:
    """Counts how well the clients kept to the plan's times."""

    begun: int = 0
    succeeded: int = 0
    late: int = 0
    latest_s: float = 0.0
    undone: int = 0


@dataclass
class Clients:
    """Runs a plan's operations, with one task for each of its clients.

    ``client`` takes a timeout and makes a client that talks to all nodes. No operation begins after ``end_s``.
    """

    recorder: Recorder
    workload: str
    client: Callable[[float], Client]
    timeout_s: float
    end_s: float
    known: Known = field(default_factory=Known)
    punctuality: Punctuality = field(default_factory=Punctuality)
    own_client: Callable[[int], Client | None] = lambda _: None
    """A hook that makes a custom client for a client number. If it returns None, the default factory ``client`` is
    used.
    """

    async def run(self, operations: Sequence[PlannedOperation]) -> None:
        """Run all clients until each has finished its operations or ``end_s`` is reached."""
        lists: dict[int, list[PlannedOperation]] = {}
        for operation in operations:
            lists.setdefault(operation.client, []).append(operation)
        async with asyncio.TaskGroup() as group:
            for mine in lists.values():
                group.create_task(self._work(mine))

    async def _work(self, operations: Sequence[PlannedOperation]) -> None:
        number = operations[0].client
        has_short_timeout = number % SHORT_TIMEOUT_EVERY == SHORT_TIMEOUT_EVERY - 1
        timeout_s = min(SHORT_TIMEOUT_S, self.timeout_s) if has_short_timeout else self.timeout_s
        client = self.own_client(number) or self.client(timeout_s)
        actor = self.recorder.actor()
        try:
            for place, operation in enumerate(operations):
                if (early_s := operation.time_s - self.recorder.clock()) > 0:
                    await asyncio.sleep(early_s)
                if self.recorder.clock() >= self.end_s:
                    self.punctuality.undone += len(operations) - place
                    break
                self._note(-early_s)
                end = await perform(operation, self.workload, client, actor, self.known)
                self.punctuality.succeeded += end is EventType.OK
        finally:
            await client.close()

    def _note(self, late_s: float) -> None:
        self.punctuality.begun += 1
        self.punctuality.late += late_s > LATE_S
        self.punctuality.latest_s = max(self.punctuality.latest_s, late_s)
