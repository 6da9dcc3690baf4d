"""The fault ``split-vote`` kills the leader and has two candidates stand in the same term, each with half of the other
votes.

A network may lose, delay and repeat any message (Raft §2). Here it delays the answers to pre-votes until both have
asked for them, so that both stand at once; loses what each says to the other's half, so that nobody has a majority; and
delivers every vote twice. A candidate that counts votes, not voters, takes that for a majority, and so does the other.
"""

from __future__ import annotations

from itertools import permutations
from typing import TYPE_CHECKING

from dkv_harness.errors import Refused
from dkv_harness.faults.fault import ClusterShape, Draft, Family, Fault, Injection, Kind, milli
from dkv_harness.faults.process import watch_closely
from dkv_harness.faults.world import World
from dkv_harness.system import Ability, Link, MessageKind, Shape

if TYPE_CHECKING:
    import random

ASKED_S = 0.3
"""For both to ask for pre-votes: who hears a leader die does so within 50 ms."""
HELD_S = 30.0
"""Of delay: longer than anything here, and over when the shape changes."""
COUNTED_S = 1.5
"""For votes, and for whoever takes them for enough: a leader whom half of the nodes answer steps down after 1.2 s."""
LOST, TWICE, HELD = Shape(loss=1.0), Shape(duplicate=1.0), Shape(delay_s=HELD_S)
PRE_VOTES = (MessageKind.PRE_VOTE, MessageKind.PRE_VOTE_REPLY)


class SplitVote(Kind):
    """No parameters; who stands is chosen when it begins."""

    name, family = "split-vote", Family.MESSAGES
    needs = frozenset({Ability.SORT, Ability.PROCESS})
    nodes_min = 5

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(2.0, 3.0)), ("all",))

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        if len(nodes) < max(self.nodes_min, len(world.view.nodes)):
            raise Refused(f"it needs more nodes than {', '.join(nodes)}, and another fault is using the others")
        leader = world.view.leader if world.view.leader in nodes else nodes[0]
        others = rng.sample([name for name in nodes if name != leader], len(nodes) - 1)
        halves = others[::2], others[1::2]
        candidates = tuple(half[0] for half in halves)
        await world.links.shape(fault.number, _shapes(halves, candidates, {MessageKind.PRE_VOTE_REPLY: HELD}))
        await world.system.kill([leader])
        await world.sleep(ASKED_S)
        await world.links.shape(fault.number, _shapes(halves, candidates, {}))
        await watch_closely(world, COUNTED_S)
        return Injection(nodes, detail=f"{leader} died; {' and '.join(candidates)} stood", at_s=world.clock())

    async def probe(self, world: World, fault: Fault, injection: Injection) -> bool | None:
        return True  # the leader is dead, and the links do what they are told

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.links.release(fault.number)
        await world.launch(await world.dead(injection.nodes))


def _shapes(
    halves: tuple[list[str], ...], candidates: tuple[str, ...], also: dict[MessageKind, Shape]
) -> dict[Link, Shape]:
    """Between the halves only pre-votes pass; nobody but the candidates is answered to its own."""
    side = {name: number for number, half in enumerate(halves) for name in half}
    apart = {say: LOST for say in MessageKind if say not in PRE_VOTES}
    shapes = {}
    for source, target in permutations(side, 2):
        messages = {MessageKind.VOTE: TWICE} if side[source] == side[target] else apart
        answers = also if target in candidates else {MessageKind.PRE_VOTE_REPLY: LOST}
        shapes[source, target] = Shape(messages={**messages, **answers})
    return shapes
