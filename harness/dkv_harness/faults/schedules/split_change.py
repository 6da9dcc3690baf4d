"""The fault ``split-change`` requests a different membership change on each side of a partition.

One request goes to the isolated old leader, and the other to the newly elected leader. Two different changes to the
same configuration can produce majorities that do not overlap. So a leader may change the membership only after it has
committed an entry of its own term (Raft thesis §4.1, and the correction of 2015). A leader that follows this rule is
safe here, because it reaches only two of four voters and cannot commit that entry.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import TYPE_CHECKING

from dkv_harness.cluster.access.links import both_ways
from dkv_harness.errors import Refused
from dkv_harness.faults import evidence
from dkv_harness.faults.fault import ClusterShape, Draft, Fault, Injection, milli
from dkv_harness.faults.kinds.membership import MembersKind, replace_removed
from dkv_harness.faults.kinds.process import leader_among, poll_for
from dkv_harness.faults.world import World
from dkv_harness.interfaces import Ability, Link, Shape

if TYPE_CHECKING:
    import random

DELAY_S = (0.12, 0.25)
"""The range of the link delay while the new leader is elected.

The delay gives the testbed time to detect the new leader and cut it off from one voter. That voter must not yet have
received anything from the new leader except the request for a vote.
"""
WRITES_S = 0.8
"""How long the new leader's side runs before the old leader is reconnected to a voter. That is enough to commit a
membership change and some writes, if the new leader can commit at all.
"""
AGAIN_S = 3.0
"""The time allowed for the old leader to be elected again.

It gets the vote of the node that was cut off from the new leader.
"""


class SplitChange(MembersKind):
    """A fault that requests a membership change from both the isolated old leader and its successor.

    It isolates the leader, and asks it to remove a follower. Once the others have elected a new leader, the fault cuts
    one voter off from that leader, and asks the new leader to remove the old one. Then it reconnects that voter to the
    old leader, which can thus be elected again. The parameter ``delay_s`` is the link delay during the first election
    (DELAY_S).
    """

    name = "split-change"
    does = "asks both an isolated leader and its successor to change the members"
    needs = frozenset({Ability.MEMBERS, Ability.CUT, Ability.SHAPE})
    nodes_min = 4

    def lost(self, draft: Draft | Fault, cluster: ClusterShape) -> int:
        return cluster.nodes

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(3.0, 4.0)), ("all",), {"delay_s": milli(rng.uniform(*DELAY_S))})

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        if len(nodes) < self.nodes_min:
            raise Refused(f"this fault needs more nodes than {', '.join(nodes)}, but another fault is using the others")
        old = world.survey.claimant if world.survey.claimant in nodes else nodes[0]
        others = [name for name in nodes if name != old]
        was_cut = await evidence.watch_cuts(world, both_ways([old], others))
        slow = Shape(delay_s=fault.parameters["delay_s"])
        await world.links.shape(fault.number, {(a, b): slow for a in others for b in others if a != b})
        await self._cut(world, fault, both_ways([old], others))
        removed = rng.choice(others)
        world.leaving |= {removed, old}
        async with asyncio.TaskGroup() as group:
            group.create_task(world.changes.ask_removal(old, removed))
            new = await leader_among(world, others, 0)
            if new is None:
                return Injection(
                    nodes, detail=f"no other node took over from {old}", at_s=world.clock(), was_felt=False
                )
            cut_voter = rng.choice([name for name in others if name not in (new, removed)])
            side = [name for name in others if name != cut_voter]
            await self._cut(world, fault, both_ways([old, cut_voter], side) | both_ways([old], [cut_voter]))
            await world.links.shape(fault.number, {})
            group.create_task(world.changes.ask_removal(new, old))
            await poll_for(world, WRITES_S)
            await self._cut(world, fault, both_ways([old, cut_voter], side))
            await poll_for(world, AGAIN_S)
        detail = f"{old} was asked to remove {removed}, {new} to remove {old}"
        return Injection(nodes, detail=detail, facts={name: {} for name in nodes}, at_s=world.clock(), evidence=was_cut)

    async def _cut(self, world: World, fault: Fault, links: Iterable[Link]) -> None:
        await world.links.cut(fault.number, tuple(sorted(links)))

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        """End the partition, and replace any node that was removed: one of the removals may have committed."""
        await world.links.release(fault.number)
        if injection.facts:  # Otherwise the schedule never began, or no new leader was elected.
            await replace_removed(world, injection.nodes)
