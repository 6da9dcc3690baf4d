"""The fault ``purge`` isolates the leader and has it remove the nodes that do not answer, one after the other and with
a short time-out, as an operator on the wrong side of a partition would.

The leader hears from nobody else, or from too few, and will notice so in a second. A removal that it cannot commit must
keep the next one waiting (thesis §4.1): two of them leave voters whose majority it has, while the others elect a leader
of their own.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from dkv_harness.cluster.links import both_ways
from dkv_harness.errors import Refused
from dkv_harness.faults.fault import ClusterShape, Draft, Fault, Injection, milli
from dkv_harness.faults.membership import MembersKind, replace_removed
from dkv_harness.faults.process import watch_closely
from dkv_harness.faults.world import World
from dkv_harness.system import Ability

if TYPE_CHECKING:
    import random

HASTE_S = 0.2
"""From one removal to the next: all of them within the second (1.2 s) for which a leader goes on alone."""
PATIENCE_S = 1.5 * HASTE_S
"""For each. The next one is asked for before the last one is given up, so that nobody else's change comes between."""
APART_S = 2.0
"""For the others to elect a leader, and for writes on both sides."""


class Purge(MembersKind):
    """No parameters: the leader, with as many others as make no majority."""

    name = "purge"
    needs = frozenset({Ability.MEMBERS, Ability.CUT})

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(3.0, 4.0)), ("all",))

    def lost(self, draft: Draft | Fault, cluster: ClusterShape) -> int:
        return cluster.nodes

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        leader = world.view.leader
        if leader not in nodes or len(nodes) < max(self.nodes_min, len(world.view.nodes)):
            raise Refused("there is no leader, or another fault is using some nodes")
        others = rng.sample([name for name in nodes if name != leader], len(nodes) - 1)
        spare = ClusterShape(len(nodes)).spare
        company, missed = [leader, *others[: spare - 1]], others[spare - 1 :]
        # Until the company is a majority of those that stay.
        removed = missed[: len(nodes) - 2 * len(company) + 1]
        world.leaving |= {*removed}
        await world.links.cut(fault.number, sorted(both_ways(company, missed)))
        async with asyncio.TaskGroup() as group:
            for name in removed:
                group.create_task(world.changes.ask_removal(leader, name, PATIENCE_S))
                await world.sleep(HASTE_S)
            await watch_closely(world, APART_S)
        detail = f"{leader} was asked to remove {', '.join(removed)}"
        return Injection(nodes, detail=detail, facts={name: {} for name in nodes}, at_s=world.clock())

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        """The first removal may have been done."""
        await world.links.release(fault.number)
        if injection.facts:
            await replace_removed(world, injection.nodes)
