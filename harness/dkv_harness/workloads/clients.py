"""The clients of a plan, and the reads at single nodes and large writes that accompany them.

Each client runs its own operations one after the other, at their planned times. The load is an open loop: a late client
starts its next operation at once and skips nothing, and the delay is counted. Operations not begun when the clients'
time is over are left undone, and are counted too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf

from dkv_harness.history.events import Event, EventType
from dkv_harness.plan.plan import Operation
from dkv_harness.system import Client, NotApplied, Unknown
from dkv_harness.workloads.operations import Known, perform
from dkv_harness.workloads.recorder import Actor, Recorder

LATE_S = 0.1
"""The delay beyond which an operation counts as late."""
IMPATIENT_EVERY, IMPATIENT_S = 3, 0.3
"""Every third client has a timeout far shorter than an election, so it finds the new leader while others still wait."""
NODE_READ_EVERY_S, NODE_READ_PATIENCE_S = 0.1, 0.1
"""The two waits between reads at a node: a fixed pause, then at most this long for the next acknowledged write."""
NODE_READ_KEYS = 3
"""How many recently used keys the reads at a node cycle through. Every second read is of the key just written."""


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
    """Makes a special client for the given client number, or returns None to have ``client`` make it."""

    async def run(self, operations: Sequence[Operation]) -> None:
        """Run all clients until each has finished its operations or ``end_s`` is reached."""
        lists: dict[int, list[Operation]] = {}
        for operation in operations:
            lists.setdefault(operation.client, []).append(operation)
        async with asyncio.TaskGroup() as group:
            for mine in lists.values():
                group.create_task(self._work(mine))

    async def _work(self, operations: Sequence[Operation]) -> None:
        number = operations[0].client
        impatient = number % IMPATIENT_EVERY == IMPATIENT_EVERY - 1
        timeout_s = min(IMPATIENT_S, self.timeout_s) if impatient else self.timeout_s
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


@dataclass
class LastWrite:
    """A listener of the history that tracks the last acknowledged write. ``key`` is that write's key."""

    key: str = ""
    _changed: asyncio.Event = field(default_factory=asyncio.Event)

    def __call__(self, event: Event) -> None:
        if event.type is EventType.OK and event.f not in ("read", "scan") and event.key is not None:
            self.key = event.key
            self._changed.set()  # Wakes the current waiters.
            self._changed.clear()  # Later waiters wait for the next write.

    async def wait(self, seconds: float) -> None:
        """Wait for the next acknowledged write, for at most ``seconds``."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._changed.wait()


@dataclass
class NodeReads:
    """Sends recorded reads to single nodes, such as to a paused node as it resumes, and to every node at the end."""

    recorder: Recorder
    workload: str
    client_at: Callable[[str], Client]
    known: Known

    async def read(self, node: str, keys: Sequence[str], give_up_s: float = inf) -> list[str]:
        """Read each of ``keys`` at ``node``, and return those that could not be read.

        After ``give_up_s`` it continues only until a read fails: the node is not at fault if many keys take long.
        """
        client, actor = self.client_at(node), self.recorder.actor()
        unread: list[str] = []
        try:
            for place, key in enumerate(keys):
                if not await self._read(key, client, actor):
                    if self.recorder.clock() >= give_up_s:
                        return [*unread, *keys[place:]]
                    unread.append(key)
            return unread
        finally:
            await client.close()

    async def keep_reading(
        self,
        nodes: Callable[[], Sequence[str]],
        keys: Callable[[], Sequence[str]],
        end_s: float,
        last_write: LastWrite | None = None,
    ) -> None:
        """Keep reading at every node until ``end_s``, so that partitioned and just resumed nodes are asked too."""
        known, last_write = set[str](), last_write or LastWrite()
        async with asyncio.TaskGroup() as group:
            while self.recorder.clock() < end_s:
                for node in nodes():
                    if node not in known:
                        known.add(node)
                        group.create_task(self._keep_reading_at(node, nodes, keys, end_s, last_write))
                await asyncio.sleep(NODE_READ_EVERY_S)

    async def _keep_reading_at(
        self,
        node: str,
        nodes: Callable[[], Sequence[str]],
        keys: Callable[[], Sequence[str]],
        end_s: float,
        last_write: LastWrite,
    ) -> None:
        client, actor = self.client_at(node), self.recorder.actor()
        turn = 0
        try:
            while self.recorder.clock() < end_s and node in nodes():
                await asyncio.sleep(NODE_READ_EVERY_S)
                await last_write.wait(NODE_READ_PATIENCE_S)
                if recent := keys()[-NODE_READ_KEYS:]:
                    turn += 1
                    key = last_write.key if turn % 2 and last_write.key else recent[turn % len(recent)]
                    await self._read(key, client, actor)
        finally:
            await client.close()

    async def _read(self, key: str, client: Client, actor: Actor) -> bool:
        operation = Operation(0.0, 0, "read", key)
        return await perform(operation, self.workload, client, actor, self.known) is EventType.OK


# Pressure: large writes to one node, in addition to the plan's operations, which make its log grow quickly.


KEY = "pressure"
PATIENCE_S = 0.3
"""The timeout of one such write, which is expected to expire."""
APART_S = 0.02
"""The interval between two such writes, so that each becomes a log entry of its own."""


async def press(client: Callable[[float], Client], writes: int, size_bytes: int) -> None:
    """Send ``writes`` writes of ``size_bytes`` each to one node. ``client`` takes a timeout and makes its client.

    The writes are not recorded in the history and need not succeed: the node is cut off, or about to be. No client of a
    plan uses their key.
    """

    async def write(number: int) -> None:
        await asyncio.sleep(number * APART_S)
        one = client(PATIENCE_S)
        try:
            await one.write(KEY, f"{number}".ljust(size_bytes, "."))
        except (NotApplied, Unknown):
            pass  # Expected, since the node is cut off.
        finally:
            await one.close()

    async with asyncio.TaskGroup() as group:
        for number in range(writes):
            group.create_task(write(number))
