"""Recorded reads at single nodes, which expose a deposed leader or a follower that answers with stale data."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf

from dkv_harness.faults.plan.plan import PlannedOperation
from dkv_harness.history.events import Event, EventType
from dkv_harness.interfaces import Client
from dkv_harness.workloads.operations import Known, perform
from dkv_harness.workloads.recorder import Actor, Recorder

NODE_READ_EVERY_S = 0.1
NODE_READ_WAIT_S = 0.1
"""Between two reads at a node, the reader pauses for NODE_READ_EVERY_S. Then it waits for the next acknowledged write,
for at most NODE_READ_WAIT_S.
"""
NODE_READ_KEYS = 3
"""How many recently used keys the reads at a node cycle through. Every second read is of the most recently
written key.
"""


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
    """Sends reads to one chosen node at a time, and records them in the history.

    It is used, for example, on a paused node as it resumes, and on every node at the end of a run.
    """

    recorder: Recorder
    workload: str
    client_at: Callable[[str], Client]
    known: Known

    async def read(self, node: str, keys: Sequence[str], give_up_s: float = inf) -> list[str]:
        """Read each of ``keys`` at ``node``, and return the keys that could not be read.

        Once the time ``give_up_s`` has passed, the first failed read ends the loop. As long as reads succeed, the loop
        continues past that time, so that a long list of keys does not count against the node.
        """
        client = self.client_at(node)
        actor = self.recorder.actor()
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
        known = set[str]()
        last_write = last_write or LastWrite()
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
        client = self.client_at(node)
        actor = self.recorder.actor()
        rotation = 0
        try:
            while self.recorder.clock() < end_s and node in nodes():
                await asyncio.sleep(NODE_READ_EVERY_S)
                await last_write.wait(NODE_READ_WAIT_S)
                if recent := keys()[-NODE_READ_KEYS:]:
                    rotation += 1
                    key = last_write.key if rotation % 2 and last_write.key else recent[rotation % len(recent)]
                    await self._read(key, client, actor)
        finally:
            await client.close()

    async def _read(self, key: str, client: Client, actor: Actor) -> bool:
        operation = PlannedOperation(0.0, 0, "read", key)
        return await perform(operation, self.workload, client, actor, self.known) is EventType.OK
