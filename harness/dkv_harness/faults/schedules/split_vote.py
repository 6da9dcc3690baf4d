"""The fault ``split-vote`` kills the leader, and causes a tie between two candidates in the same term.

A network may lose, delay and duplicate any message (Raft §2). This fault does all three:

- It delays the replies to pre-votes until both nodes have asked for them, so that both become candidates at once.
- It drops all messages except pre-votes between the two halves of the followers, so that neither candidate gets a
  majority.
- It delivers every vote twice.

If candidates count vote messages instead of distinct voters, both see a majority and become leaders.
"""

from __future__ import annotations

from itertools import permutations
from typing import TYPE_CHECKING

from dkv_harness.errors import Refused
from dkv_harness.faults import evidence
from dkv_harness.faults.fault import ClusterShape, Draft, Family, Fault, Injection, Kind, milli
from dkv_harness.faults.kinds.process import poll_for
from dkv_harness.faults.world import World
from dkv_harness.interfaces import Ability, Link, MessageKind, Shape

if TYPE_CHECKING:
    import random

ASKED_S = 0.3
"""Time for both candidates to ask for pre-votes. A follower that notices its leader's death asks within 50 ms."""
HELD_S = 30.0
"""A message delay that is longer than the whole fault lasts.

The delayed messages are delivered as soon as the link's fault is changed or removed.
"""
OBSERVE_S = 1.5
"""How long the split election is observed.

It covers the voting, and the 1.2 s after which a wrongly elected leader would step down for lack of a majority.
"""
LOST = Shape(loss=1.0)
TWICE = Shape(duplicate=1.0)
HELD = Shape(delay_s=HELD_S)
PRE_VOTES = (MessageKind.PRE_VOTE, MessageKind.PRE_VOTE_REPLY)


class SplitVote(Kind):
    """Splits the followers into two halves with one candidate each, and kills the leader.

    It has no parameters; the halves are chosen when it is injected.
    """

    name = "split-vote"
    does = "kills the leader while the followers are split in two, and delivers votes twice"
    family = Family.MESSAGES
    needs = frozenset({Ability.SORT, Ability.PROCESS})
    nodes_min = 5

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(2.0, 3.0)), ("all",))

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        if len(nodes) < max(self.nodes_min, len(world.survey.names)):
            raise Refused(f"this fault needs more nodes than {', '.join(nodes)}, but another fault is using the others")
        leader = world.survey.claimant if world.survey.claimant in nodes else nodes[0]
        others = rng.sample([name for name in nodes if name != leader], len(nodes) - 1)
        halves = others[::2], others[1::2]
        candidates = tuple(half[0] for half in halves)
        shapes = _shapes(halves, candidates, {MessageKind.PRE_VOTE_REPLY: HELD})
        was_shaped = await evidence.watch_links(world, shapes, *shapes.values())
        await world.links.shape(fault.number, shapes)
        await world.system.kill([leader])
        await world.sleep(ASKED_S)
        await world.links.shape(fault.number, _shapes(halves, candidates, {}))
        await poll_for(world, OBSERVE_S)
        detail = f"{leader} died; {' and '.join(candidates)} stood"
        was_felt = await evidence.all_are("dead", world, [leader]) and await was_shaped()
        return Injection(nodes, detail=detail, at_s=world.clock(), was_felt=was_felt)

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.links.release(fault.number)
        await world.launch(await world.dead(injection.nodes))


def _shapes(
    halves: tuple[list[str], ...], candidates: tuple[str, ...], also: dict[MessageKind, Shape]
) -> dict[Link, Shape]:
    """Return the link faults that cause a split vote between the two ``halves`` of the followers.

    Only pre-votes pass between the halves, and votes within a half are delivered twice. Only the ``candidates`` get
    replies to their pre-votes. ``also`` adds faults, by message type, to the links towards the candidates.
    """
    side = {name: number for number, half in enumerate(halves) for name in half}
    apart = {say: LOST for say in MessageKind if say not in PRE_VOTES}
    shapes = {}
    for source, target in permutations(side, 2):
        messages = {MessageKind.VOTE: TWICE} if side[source] == side[target] else apart
        answers = also if target in candidates else {MessageKind.PRE_VOTE_REPLY: LOST}
        shapes[source, target] = Shape(messages={**messages, **answers})
    return shapes
