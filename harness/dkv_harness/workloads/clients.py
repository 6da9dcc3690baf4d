"""The clients of a plan: each does its own operations at their times, one after the other.

Open loop: a client that is late does the next one at once and skips nothing; how late is counted. What is not begun
when the clients' time is over stays undone, and is counted too.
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
"""From here on an operation counts as late."""
IMPATIENT_EVERY, IMPATIENT_S = 3, 0.3
"""Every third client gives up long before an election is over, and finds the new leader while others wait."""
NODE_READ_EVERY_S, NODE_READ_PATIENCE_S = 0.1, 0.1
"""Between two reads at a node: a rest, and then until the next write is acknowledged, but no longer than this."""
NODE_READ_KEYS = 3
"""Every second read is of the key that was just written, the others of those that were used last."""


@dataclass
class Punctuality:
    """How well the plan's times were kept."""

    begun: int = 0
    succeeded: int = 0
    late: int = 0
    latest_s: float = 0.0
    undone: int = 0


@dataclass
class Clients:
    """``client``: makes one of this patience, which talks to all nodes. ``end_s``: nothing is begun after it."""

    recorder: Recorder
    workload: str
    client: Callable[[float], Client]
    timeout_s: float
    end_s: float
    known: Known = field(default_factory=Known)
    punctuality: Punctuality = field(default_factory=Punctuality)
    own_client: Callable[[int], Client | None] = lambda _: None
    """Makes the client of this number, if it is not to be one of ``client``."""

    async def run(self, operations: Sequence[Operation]) -> None:
        """All clients, until every one has done its list or the time is over."""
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
    """A listener of the history: ``key`` is the one whose change was acknowledged last; who waits is told at once."""

    key: str = ""
    _changed: asyncio.Event = field(default_factory=asyncio.Event)

    def __call__(self, event: Event) -> None:
        if event.type is EventType.OK and event.f not in ("read", "scan") and event.key is not None:
            self.key = event.key
            self._changed.set()  # who waits goes on, though
            self._changed.clear()  # nobody who comes later finds it set

    async def wait(self, seconds: float) -> None:
        """Until the next one, no longer than ``seconds``."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._changed.wait()


@dataclass
class NodeReads:
    """Reads at one node each, recorded: when a paused node wakes, and of every key everywhere at the end."""

    recorder: Recorder
    workload: str
    client_at: Callable[[str], Client]
    known: Known

    async def read(self, node: str, keys: Sequence[str], give_up_s: float = inf) -> list[str]:
        """Read each of ``keys`` at ``node``, and return those that could not be read.

        After ``give_up_s`` it goes on only until a read fails: that many keys take long is no fault of the node's.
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
        """At every node, one read after the other, until ``end_s``: whoever is cut off, or wakes, is asked too."""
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


# Large writes to one node at a time, beside the plan's operations: what makes logs long in a moment.
#
# They stand in no history, and nobody waits for them: the node that gets them is cut off, or about to be. Their key
# is one that no client of a plan touches.


KEY = "pressure"
PATIENCE_S = 0.3
"""For one of them, which is not to be done in time."""
APART_S = 0.02
"""Between two of them: each becomes an entry of its own."""


async def press(client: Callable[[float], Client], writes: int, size_bytes: int) -> None:
    """So many writes of so many bytes. ``client``: makes one of this patience, which talks to the node."""

    async def write(number: int) -> None:
        await asyncio.sleep(number * APART_S)
        one = client(PATIENCE_S)
        try:
            await one.write(KEY, f"{number}".ljust(size_bytes, "."))
        except (NotApplied, Unknown):
            pass  # as it was meant to be
        finally:
            await one.close()

    async with asyncio.TaskGroup() as group:
        for number in range(writes):
            group.create_task(write(number))
