"""The fault ``lone-witness`` tests that a leader does not count a node with a diverged log as a replica.

It brings a deposed leader back just when its successor needs it for a majority, and then kills the successor. In
practice this happens when racks go off and on one after the other, in an outage or during maintenance.

The deposed leader has many entries that no other node has, and the successor has different entries at those indexes.
Until the deposed leader's log is repaired, it holds none of the successor's new entries. A successor that counts it
anyway acknowledges writes that lack a majority, and these may be lost when the successor is killed.
"""

from __future__ import annotations

import asyncio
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

WRITES = 60
WRITE_BYTES = 600
AT_ONCE = 3
"""The number of concurrent clients that write to the first leader. Each sends WRITES writes of WRITE_BYTES.

That is as many writes as the leader accepts in the 1.2 s before it notices that it is cut off. It is also more than its
successor receives from clients before being killed.
"""
SHARED_S = 0.3
"""How long the first leader's entries still reach the followers, while the followers' replies are dropped.

The followers thus get several AppendEntries' worth of entries that the first leader does not know to be committed. When
the next leader later repairs the first leader's log, it resends these entries before it reaches the index at which the
two logs differ.
"""
TOGETHER_S = 0.7
"""How long the successor serves while it needs the deposed leader for a majority. It is less than the 1.2 s after which
a leader without a majority steps down.
"""
AFTER_S = 2.0
"""How long the nodes are polled at the end, while the survivors elect a leader."""
SILENCE = Shape(loss=1.0)
"""The link fault that drops all messages.

A cut is unsuitable, because when a cut ends, everything that the kernel has buffered is still delivered.
"""


class LoneWitness(Kind):
    """Isolates the leader under load until the others have elected a successor.

    Then it reconnects the deposed leader, and silences enough other nodes that the successor needs the deposed leader
    for a majority. TOGETHER_S later it kills the successor.
    """

    name = "lone-witness"
    does = "lets a leader commit with one follower whose log had diverged, and kills it"
    family = Family.PARTITION
    needs = frozenset({Ability.SHAPE, Ability.PROCESS})
    nodes_min = 3

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(3.0, 4.0)), ("all",))

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        if len(nodes) < max(self.nodes_min, len(world.survey.names)) or world.survey.claimant not in nodes:
            raise Refused("there is no leader, or another fault is using some nodes")
        first = world.survey.claimant
        others = [name for name in nodes if name != first]
        second = await self._overtake(world, fault, first, others)
        company = [first, second, *rng.sample([name for name in others if name != second], len(nodes) // 2 - 1)]
        away = [name for name in nodes if name not in company]
        await world.links.shape(fault.number, dict.fromkeys(both_ways(away, nodes), SILENCE))
        await poll_for(world, TOGETHER_S)
        await world.system.kill([second])
        await world.links.release(fault.number)
        await poll_for(world, AFTER_S)
        has_died = await evidence.all_are("dead", world, [second])
        return Injection(nodes, detail=f"{first}, then {second} led", at_s=world.clock(), was_felt=has_died)

    async def _overtake(self, world: World, fault: Fault, first: str, others: list[str]) -> str:
        """Isolate ``first`` under load, and return the leader that the others elect. Raises Refused if none."""
        before = world.survey.term
        await world.links.shape(fault.number, {(name, first): SILENCE for name in others})
        async with asyncio.TaskGroup() as group:
            for _ in range(AT_ONCE):
                group.create_task(world.press(first, WRITES, WRITE_BYTES))
            await world.sleep(SHARED_S)
            await world.links.shape(fault.number, dict.fromkeys(both_ways([first], others), SILENCE))
            second = await leader_among(world, others, before)
            group.cancel()
        if second is None:
            raise Refused(f"no other node took over from {first} as leader")
        return second

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.links.release(fault.number)
        await world.launch(await world.dead(injection.nodes))
