"""The fault ``overtaken`` brings back a deposed leader whose log takes several AppendEntries messages to repair.

First the leader is sent many writes while its followers' replies are held back. All nodes thus get entries that the
leader does not know to be committed. Then the leader is cut off, and accepts more entries that no other node has.

When the old leader returns, the new leader's first messages verify only a part of its log. This tests two things. The
old leader must not treat its unverified entries as committed (Raft figure 2, AppendEntries step 5). And the search for
the index at which the two logs match must terminate.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import product
from typing import TYPE_CHECKING

from dkv_harness.cluster.access.links import both_ways
from dkv_harness.errors import Refused
from dkv_harness.faults import evidence
from dkv_harness.faults.fault import ClusterShape, Draft, Family, Fault, Injection, Kind, milli
from dkv_harness.faults.kinds.process import leader_among, poll_for
from dkv_harness.faults.world import World
from dkv_harness.interfaces import Ability, Shape

if TYPE_CHECKING:
    import random

SENT_WRITES = 48
"""The number of writes sent to the old leader. Each becomes a log entry of its own, and sending them all takes less
than the 1.2 s after which a leader without replies steps down.
"""
WRITE_BYTES = 600
SENT_S = 0.5
"""How long the writes to the old leader still reach the followers.

After that the leader is cut off, so the remaining writes are only in its own log.
"""
MORE_WRITES = 72
"""The number of writes that are sent to the new leader.

It exceeds the number that the old leader accepted while it was cut off, by enough entries to fill several AppendEntries
messages.
"""
INBOUND_DELAY_S = 30.0
"""The delay that holds back all messages to the old leader. It is longer than the fault, and is lifted with it."""
AFTER_S = 2.0
"""How long the nodes are polled at the end, while the old leader catches up."""


class Overtaken(Kind):
    """Isolates the leader under load, writes to the successor that the others elect, and reconnects the old leader."""

    name = "overtaken"
    does = "isolates the leader under load, writes to its successor, and reconnects it"
    family = Family.PARTITION
    needs = frozenset({Ability.CUT, Ability.SHAPE})
    nodes_min = 3

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(3.0, 4.0)), ("leader",))

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        (first,) = nodes
        was_cut = await evidence.watch_cuts(world, both_ways(nodes, world.survey.names))
        second = await self._overtake(world, fault, first, [name for name in world.survey.names if name != first])
        await world.press(second, MORE_WRITES, WRITE_BYTES)
        await world.links.release(fault.number)
        await poll_for(world, AFTER_S)
        return Injection(nodes, detail=f"{second} led instead", at_s=world.clock(), was_felt=await was_cut())

    async def _overtake(self, world: World, fault: Fault, first: str, others: Sequence[str]) -> str:
        """Isolate ``first`` under load, and return the leader that the others elect. Raises Refused if none."""
        before = world.survey.term
        inwards = list(product(others, [first]))
        await world.links.shape(fault.number, dict.fromkeys(inwards, Shape(delay_s=INBOUND_DELAY_S)))
        async with asyncio.TaskGroup() as group:
            group.create_task(world.press(first, SENT_WRITES, WRITE_BYTES))
            await world.sleep(SENT_S)
            await world.links.cut(fault.number, sorted(both_ways([first], others)))
        # Drop the new leader's first appends rather than let them arrive late. They would still match the old leader's
        # log, since the new leader's log ends where the shared entries do.
        await world.links.shape(fault.number, dict.fromkeys(inwards, Shape(loss=1.0)))
        second = await leader_among(world, others, before)
        if second is None:
            raise Refused(f"no other node took over from {first} as leader")
        return second

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.links.release(fault.number)
