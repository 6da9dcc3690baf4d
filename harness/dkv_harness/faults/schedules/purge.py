"""The fault ``purge`` isolates the leader with a minority of nodes, and asks it to remove the unreachable nodes.

The requests come one after the other, with a short timeout. This imitates an operator on the wrong side of a partition.
The leader takes about a second to notice that it has no majority.

A correct leader accepts no second removal while the first is uncommitted (Raft thesis §4.1). Otherwise, after two
removals its side would be a majority of the remaining voters, while the other side elects its own leader.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from dkv_harness.cluster.access.links import both_ways
from dkv_harness.errors import Refused
from dkv_harness.faults import evidence
from dkv_harness.faults.fault import ClusterShape, Draft, Fault, Injection, milli
from dkv_harness.faults.kinds.membership import MembersKind, replace_removed
from dkv_harness.faults.kinds.process import poll_for
from dkv_harness.faults.world import World
from dkv_harness.interfaces import Ability

if TYPE_CHECKING:
    import random

HASTE_S = 0.2
"""The interval between the requests to remove nodes. All are sent before the isolated leader steps down (1.2 s)."""
REQUEST_TIMEOUT_S = 1.5 * HASTE_S
"""The timeout of each removal request. It exceeds HASTE_S, so that no other change can come between two removals."""
APART_S = 2.0
"""How long the partition lasts for the majority side to elect a leader, and for both sides to receive writes."""


class Purge(MembersKind):
    """Cuts the leader off in the largest possible minority, and asks it to remove nodes of the other side."""

    name = "purge"
    does = "cuts the leader off in a minority, and asks it to remove the other nodes"
    needs = frozenset({Ability.MEMBERS, Ability.CUT})

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(3.0, 4.0)), ("all",))

    def lost(self, draft: Draft | Fault, cluster: ClusterShape) -> int:
        return cluster.nodes

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        leader = world.survey.claimant
        if leader not in nodes or len(nodes) < max(self.nodes_min, len(world.survey.names)):
            raise Refused("there is no leader, or another fault is using some nodes")
        others = rng.sample([name for name in nodes if name != leader], len(nodes) - 1)
        spare = ClusterShape(len(nodes)).spare
        company = [leader, *others[: spare - 1]]
        missed = others[spare - 1 :]
        # Remove just enough nodes to make ``company`` a majority of those that stay.
        removed = missed[: len(nodes) - 2 * len(company) + 1]
        world.leaving |= {*removed}
        was_cut = await evidence.watch_cuts(world, both_ways(company, missed))
        await world.links.cut(fault.number, sorted(both_ways(company, missed)))
        async with asyncio.TaskGroup() as group:
            for name in removed:
                group.create_task(world.changes.ask_removal(leader, name, REQUEST_TIMEOUT_S))
                await world.sleep(HASTE_S)
            await poll_for(world, APART_S)
        detail = f"{leader} was asked to remove {', '.join(removed)}"
        return Injection(nodes, detail=detail, facts={name: {} for name in nodes}, at_s=world.clock(), evidence=was_cut)

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        """End the partition, and replace any node that was removed: the first removal may have committed."""
        await world.links.release(fault.number)
        if injection.facts:
            await replace_removed(world, injection.nodes)
