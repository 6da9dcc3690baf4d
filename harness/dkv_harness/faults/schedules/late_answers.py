"""The fault ``late-answers`` delivers append replies from a leader's earlier term, after its log was overwritten.

1. One follower acknowledges the leader's newest entries, but the network holds those replies back (Raft §2).
2. Another node becomes leader, and the first leader and that follower discard these entries.
3. The first node leads again, and its appends reach only one other node.
4. The old replies arrive.

A leader that counts the old replies sees a majority for entries that only two of five nodes have.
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
from dkv_harness.interfaces import Ability, MessageKind, Shape

if TYPE_CHECKING:
    import random

WRITES = 60
WRITE_BYTES = 100
AT_ONCE = 3
"""The number of concurrent clients that write to the first leader. Each sends WRITES writes of WRITE_BYTES.

That makes more log entries than the second leader appends before it transfers the leadership back. The delayed replies
therefore refer to log indexes that the first leader reuses for new entries in its next term.
"""
HELD = Shape(messages={MessageKind.APPEND_REPLY: Shape(delay_s=30.0)})
"""The link fault that delays append replies for longer than the whole fault lasts.

The replies are delivered as soon as this link fault is changed or removed.
"""
APPENDS_DROPPED = Shape(messages={MessageKind.APPEND_ENTRIES: Shape(loss=1.0)})
OBSERVE_S = 1.5
"""Time to observe what the leader commits, and for the others to elect another leader (0.6 to 1.2 s)."""


class LateAnswers(Kind):
    """A fault that delivers append replies from a leader's earlier term after that leader's log was overwritten.

    The module docstring lists its four steps. The current leader is the one that gets the late replies. The fault has
    no parameters.
    """

    name = "late-answers"
    does = "delivers replies from a leader's earlier term after its log was overwritten"
    family = Family.MESSAGES
    needs = frozenset({Ability.CUT, Ability.SORT, Ability.MEMBERS})
    nodes_min = 5

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(3.0, 4.0)), ("all",))

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        if len(nodes) < max(self.nodes_min, len(world.survey.names)):
            raise Refused(f"this fault needs more nodes than {', '.join(nodes)}, but another fault is using the others")
        first = world.survey.claimant if world.survey.claimant in nodes else nodes[0]
        witness, *others = rng.sample([name for name in nodes if name != first], len(nodes) - 1)
        was_held = await evidence.watch_links(world, [(witness, first)], HELD)
        second = await self._force_new_leader(world, fault, first, witness, others)
        # The nodes that get no appends elect another leader after an election timeout.
        behind = {(first, name): APPENDS_DROPPED for name in (witness, *others) if name != second}
        await world.links.shape(fault.number, {(witness, first): HELD, **behind})
        before = world.survey.term
        handing = asyncio.create_task(world.changes.transfer(first))
        try:
            if await leader_among(world, [first], before) is None:
                raise Refused(f"{first} did not become the leader again")
            await world.links.shape(fault.number, behind)
            await poll_for(world, OBSERVE_S)
        finally:
            handing.cancel()
            await asyncio.gather(handing, return_exceptions=True)
        detail = f"{first}, then {second}, then {first} led; {witness} had acknowledged in the first term"
        return Injection(nodes, detail=detail, at_s=world.clock(), was_felt=await was_held())

    async def _force_new_leader(self, world: World, fault: Fault, first: str, witness: str, others: list[str]) -> str:
        """Hold back the append replies of the follower ``witness`` to the leader ``first``, and make ``others`` elect a
        leader.

        These are steps 1 and 2 of the module docstring. Returns the new leader. Raises Refused if none is elected.
        """
        before = world.survey.term
        await world.links.shape(fault.number, {(witness, first): HELD})
        await world.links.cut(fault.number, sorted(both_ways([first, witness], others)))
        async with asyncio.TaskGroup() as group:
            for _ in range(AT_ONCE):
                group.create_task(world.press(first, WRITES, WRITE_BYTES))
            second = await leader_among(world, others, before)
            group.cancel()
        await world.links.cut(fault.number, ())
        if second is None:
            raise Refused(f"no other node took over from {first} as leader")
        return second

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.links.release(fault.number)
