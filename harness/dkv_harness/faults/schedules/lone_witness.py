"""The fault ``lone-witness`` brings a deposed leader back just when its successor loses all other followers, and then
kills the successor.

Racks that go off and on one after the other do that, in an outage or while somebody works on them. It has much that
nobody else has, and in the next leader's log there is something else at those places. Until that is mended it must not
be taken for a copy of what the next leader writes, which for the moment rests on the two of them: whoever counts it
does so alone when clients are answered, and nobody is left who could tell of it.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from dkv_harness.cluster.links import both_ways
from dkv_harness.errors import Refused
from dkv_harness.faults.fault import ClusterShape, Draft, Family, Fault, Injection, Kind, milli
from dkv_harness.faults.process import leader_among, watch_closely
from dkv_harness.faults.world import World
from dkv_harness.system import Ability, Shape

if TYPE_CHECKING:
    import random

WRITES, WRITE_BYTES, AT_ONCE = 60, 600, 3
"""To the first leader, as many as it takes before it notices that it is alone (1.2 s): more than the next one gets from
its clients until it dies."""
SHARED_S = 0.3
"""Of them, for the others, whose answers are lost: several messages' worth that the first does not know to be
committed, so that it is told of them again before it hears of the difference."""
TOGETHER_S = 0.7
"""For the two leaders, with clients that the next one answers: less than it waits for a majority (1.2 s)."""
AFTER_S = 2.0
"""For an election among those that are left, with looks at who leads."""
SILENCE = Shape(loss=1.0)
"""Not a cut, after which everything that the kernel has taken over would still arrive."""


class LoneWitness(Kind):
    """No parameters; it is always the leader."""

    name, family = "lone-witness", Family.PARTITION
    needs = frozenset({Ability.SHAPE, Ability.PROCESS})
    nodes_min = 3

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(3.0, 4.0)), ("all",))

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        if len(nodes) < max(self.nodes_min, len(world.view.nodes)) or world.view.leader not in nodes:
            raise Refused("there is no leader, or another fault is using some nodes")
        first = world.view.leader
        others = [name for name in nodes if name != first]
        second = await self._overtake(world, fault, first, others)
        company = [first, second, *rng.sample([name for name in others if name != second], len(nodes) // 2 - 1)]
        away = [name for name in nodes if name not in company]
        await world.links.shape(fault.number, dict.fromkeys(both_ways(away, nodes), SILENCE))
        await watch_closely(world, TOGETHER_S)
        await world.system.kill([second])
        await world.links.release(fault.number)
        await watch_closely(world, AFTER_S)
        return Injection(nodes, detail=f"{first}, then {second} led", at_s=world.clock())

    async def _overtake(self, world: World, fault: Fault, first: str, others: list[str]) -> str:
        """Who leads now; ``first`` is still alone. Raises Refused if nobody does."""
        before = world.view.term
        await world.links.shape(fault.number, {(name, first): SILENCE for name in others})
        async with asyncio.TaskGroup() as group:
            pressing = [group.create_task(world.press(first, WRITES, WRITE_BYTES)) for _ in range(AT_ONCE)]
            await world.sleep(SHARED_S)
            await world.links.shape(fault.number, dict.fromkeys(both_ways([first], others), SILENCE))
            second = await leader_among(world, others, before)
            for task in pressing:
                task.cancel()
        if second is None:
            raise Refused(f"no other node took over from {first}")
        return second

    async def probe(self, world: World, fault: Fault, injection: Injection) -> bool | None:
        return True  # it was seen that another one led, and it died

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.links.release(fault.number)
        await world.launch(await world.dead(injection.nodes))
