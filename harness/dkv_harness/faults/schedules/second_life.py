"""The fault ``second-life`` tests that a restarted follower ignores a ReadIndex reply meant for its old process.

A follower sends a ReadIndex request, and the leader confirms its leadership before it answers. The network delays that
confirmation (Raft §2). Meanwhile the follower is restarted, is kept a little behind the other nodes, and gets a read,
for which it sends a new request. The reply to the old request then arrives. It names an index from before the newest
writes, so a follower that uses it returns stale data.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dkv_harness.errors import Refused
from dkv_harness.faults import evidence
from dkv_harness.faults.fault import ClusterShape, Draft, Family, Fault, Injection, Kind, milli
from dkv_harness.faults.kinds.process import ELECTION_POLL_S, poll_until
from dkv_harness.faults.world import World
from dkv_harness.interfaces import Ability, Link, MessageKind, Shape

if TYPE_CHECKING:
    import random

SLOW = Shape(delay_s=0.25)
"""The link fault that delays the probe messages with which the leader confirms its leadership.

The delay exceeds the 0.2 s after which a follower resends its ReadIndex request, so that every round of probes has a
request to answer.
"""
HELD = Shape(delay_s=30.0)
"""The link fault that delays messages for longer than the whole fault lasts.

The messages are delivered as soon as this link fault is changed or removed.
"""
LOST = Shape(loss=1.0)
BEHIND_S = 1.5
"""The delay of AppendEntries to the follower after its last restart, which keeps it behind the other nodes."""
ASKED_S = 0.6
ANSWERED_S = 0.6
"""Two waits of the fault ``second-life``, which delays the reply to a follower's ReadIndex request.

ASKED_S is the time for the leader to include that request in a round of leadership probes. ANSWERED_S is the time for
the restarted follower to use the late reply.
"""
FOLLOWS_S = 10.0
"""How long a node may take to start, find the leader and catch up, on a busy machine."""


class SecondLife(Kind):
    """A fault that delivers a ReadIndex reply to a follower that has restarted since it sent the request.

    It restarts a random follower twice. The process from the first restart sends the request, and the process from the
    second restart gets the reply. No other fault may use any node meanwhile, because the leader needs a majority
    throughout.
    """

    name = "second-life"
    does = "delivers a reply about a read to a follower that has restarted since it asked"
    family = Family.MESSAGES
    needs = frozenset({Ability.SORT, Ability.PROCESS})
    nodes_min = 3

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(3.0, 4.0)), ("all",))

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        leader = world.survey.claimant
        if leader not in nodes or len(nodes) < len(world.survey.names):
            raise Refused("there is no leader, or another fault is using some nodes")
        voters = [(leader, other) for other in nodes if other != leader]
        _, name = rng.choice(voters)

        async def shape(probes: Shape, own: dict[MessageKind, Shape]) -> None:
            shapes: dict[Link, Shape] = dict.fromkeys(voters, Shape(messages={MessageKind.READ_PROBE: probes}))
            shapes[leader, name] = Shape(messages={MessageKind.READ_PROBE: probes, **own})
            await world.links.shape(fault.number, shapes)

        was_held = await evidence.watch_links(world, voters, Shape(messages={MessageKind.READ_PROBE: HELD}))
        await shape(SLOW, {MessageKind.READ_INDEX_REPLY: LOST})
        await world.system.kill([name])
        has_died = await evidence.all_are("dead", world, [name])
        await self._restart(world, name, leader, 0)
        await world.sleep(ASKED_S)
        known = world.survey.commit
        await shape(HELD, {MessageKind.READ_INDEX_REPLY: LOST})
        await world.system.kill([name])
        await shape(HELD, {MessageKind.APPEND_ENTRIES: Shape(delay_s=BEHIND_S)})
        await self._restart(world, name, leader, known)
        await shape(Shape(), {MessageKind.APPEND_ENTRIES: Shape(delay_s=BEHIND_S)})
        await world.sleep(ANSWERED_S)
        await world.links.release(fault.number)
        detail = f"{leader} was asked before and after the restart of {name}"
        return Injection(nodes, detail=detail, at_s=world.clock(), was_felt=has_died and await was_held())

    async def _restart(self, world: World, name: str, leader: str, applied: int) -> None:
        """Start the node, wait until it follows ``leader`` and has applied up to ``applied``, and send it reads.

        Raises Refused if that takes longer than FOLLOWS_S.
        """
        await world.launch([name])

        def follows() -> bool:
            sample = world.survey.samples.get(name)
            return sample is not None and sample.leader == leader and bool(sample.role) and sample.applied >= applied

        if not await poll_until(world, FOLLOWS_S, follows):
            raise Refused(f"{name} did not follow {leader} within {FOLLOWS_S:g} s of its start")
        await world.read_at([name])
        await world.sleep(ELECTION_POLL_S)

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.links.release(fault.number)
        await world.launch(await world.dead(injection.nodes))
