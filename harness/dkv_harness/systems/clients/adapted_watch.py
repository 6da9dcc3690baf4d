"""``AdaptedWatches`` streams the changes of an adapter's system to the watch workload, across failures of nodes.

Each new watcher begins at the next node. When a watch ends or falls silent, it resumes at the next node, after the last
revision received. Nothing is filtered here, so the checker sees any change that a system repeats or skips.
"""

import asyncio
import itertools
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager, closing, suppress

from dkv_harness.interfaces import Change
from dkv_harness.systems.adapter import Adapter, Node
from dkv_harness.systems.clients.adapted_client import FAILURES, ROUND_PAUSE_S, plain

SILENCE_S = 2.0
"""The time without a change after which a watch moves to the next node.

Keys change many times per second, so such a silence means that the node is cut off or the cluster is down.
"""


class AdaptedWatches:
    """A ``workloads.watchers.Watch`` that opens watches through an adapter."""

    def __init__(self, adapter: Adapter, nodes: Sequence[Node]) -> None:
        self._adapter = adapter
        self._nodes = nodes
        self._watchers = itertools.count()

    @asynccontextmanager
    async def __call__(self, prefix: str) -> AsyncIterator[AsyncIterator[Change]]:
        async with aclosing(self._changes(prefix, next(self._watchers))) as changes:
            yield changes

    async def _changes(self, prefix: str, first: int) -> AsyncGenerator[Change]:
        """Yield the changes under ``prefix`` indefinitely.

        It needs no timeout, because the run's final phase stops the watcher and has a time limit itself.
        """
        after = 0
        for rotation in itertools.count(first):
            with suppress(*FAILURES, StopAsyncIteration):
                async with asyncio.timeout(SILENCE_S):
                    connection = await self._adapter.connect(self._nodes[rotation % len(self._nodes)], self._nodes)
                with closing(connection):
                    async with aclosing(connection.watch(prefix, after)) as changes:
                        while True:
                            async with asyncio.timeout(SILENCE_S):
                                change = await anext(changes)
                            after = max(after, change.revision)
                            yield Change(plain(change.key), plain(change.value), plain(change.revision))
            await asyncio.sleep(ROUND_PAUSE_S)
