"""The fault ``figure-eight`` reproduces figure 8 of the Raft paper.

Two leaders each have a log tail that no other node has, and the older leader returns first.

1. The first leader is cut off and sent large writes, so that its tail does not fit into one message.
2. The second leader is killed as soon as it is seen to lead.
3. The first rejoins a bare majority over links of low bandwidth, and leads again.
4. It replicates part of its tail, but no entry of its new term, to that majority, and is killed.
5. The second may now be elected by all the others, and makes them delete that part.

A leader that commits entries of earlier terms by counting their replicas has then lost committed entries (§5.4.2).
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from itertools import permutations
from typing import TYPE_CHECKING

from dkv_harness.cluster.access.links import both_ways
from dkv_harness.errors import Refused
from dkv_harness.faults import evidence
from dkv_harness.faults.fault import ClusterShape, Draft, Family, Fault, Injection, Kind, milli
from dkv_harness.faults.kinds.process import leader_among, poll_for, poll_until
from dkv_harness.faults.world import World
from dkv_harness.interfaces import Ability, Shape

if TYPE_CHECKING:
    import random

WRITES = 24
WRITE_BYTES = 400_000
"""The size of each of the WRITES writes that are sent to the first leader while it is isolated.

They form the uncommitted tail of its log. Together they are twice as large as one AppendEntries message can hold (4
MiB). They are also more entries than the second leader can append before the testbed detects it.
"""
DELAY_S = (0.1, 0.18)
"""The range of the link delay between the other nodes while they elect the second leader (step 2).

The delay lets the testbed kill that leader before its first appends are delivered. With longer delays, two candidates
would block each other forever.
"""
RATE_BYTES_S = (5_000_000, 8_000_000)
"""The range of the link bandwidth when the first leader rejoins and leads again (step 3).

A full AppendEntries then takes most of a second, which is less than the 1.2 s after which a leader without replies
steps down.
"""
REPLICATE_S = 1.8
"""The maximum time for which the re-elected first leader replicates its old entries before it is killed (step 4).

It is enough to replicate one AppendEntries and to observe the resulting commit index, but not to replicate all old
entries.
"""
AFTER_S = 3.0
"""How long the nodes are polled at the end, while the second leader restarts and is elected."""
NO_SUCCESSOR = "no other node took over from"


class FigureEight(Kind):
    """A fault that reproduces figure 8 of the Raft paper, in the five steps that the module docstring lists.

    Its parameters are ``delay_s`` (drawn from DELAY_S) and ``rate_bytes_s`` (drawn from RATE_BYTES_S).
    """

    name = "figure-eight"
    does = "changes the leader twice, so that a majority has entries of an earlier term only"
    family = Family.PARTITION
    needs = frozenset({Ability.CUT, Ability.SHAPE, Ability.PROCESS})
    nodes_min = 3

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        parameters = {"delay_s": milli(rng.uniform(*DELAY_S)), "rate_bytes_s": float(rng.randint(*RATE_BYTES_S))}
        return Draft(milli(rng.uniform(3.0, 4.0)), ("all",), parameters)

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        if len(nodes) < max(self.nodes_min, len(world.survey.names)):
            raise Refused(f"this fault needs more nodes than {', '.join(nodes)}, but another fault is using the others")
        first = world.survey.claimant if world.survey.claimant in nodes else nodes[0]
        others = [name for name in nodes if name != first]
        was_cut = await evidence.watch_cuts(world, both_ways(nodes, nodes))
        second = await self._tails(world, fault, first, others)
        if second is None:
            return Injection(nodes, detail=f"{NO_SUCCESSOR} {first}", at_s=world.clock())
        company = [first, *rng.sample([name for name in others if name != second], len(nodes) // 2)]
        await _apart(world, fault, nodes, company)
        narrow = Shape(rate_bytes_s=fault.parameters["rate_bytes_s"])
        await world.links.shape(fault.number, dict.fromkeys(permutations(company, 2), narrow))
        await world.system.resume([first])
        async with asyncio.TaskGroup() as group:
            group.create_task(world.launch([second]))
            led = await _leads_and_commits(world, first)
            await world.system.kill([first])
        await world.links.release(fault.number)
        await poll_for(world, AFTER_S)
        detail = f"{first}, then {second}, then {first if led else 'nobody'} led"
        was_felt = await evidence.all_are("dead", world, [first]) and await was_cut()
        return Injection(nodes, detail=detail, at_s=world.clock(), was_felt=was_felt)

    async def _tails(self, world: World, fault: Fault, first: str, others: Sequence[str]) -> str | None:
        """Give two successive leaders uncommitted log entries that no other node has (steps 1 and 2).

        The leader ``first`` gets many such entries and is paused. The next leader is killed while it has only a few.
        Returns that leader's name, or None if none was elected.
        """
        slow = Shape(delay_s=fault.parameters["delay_s"])
        await world.links.shape(fault.number, dict.fromkeys(permutations(others, 2), slow))
        await _apart(world, fault, [first, *others], others)
        before = world.survey.term
        await world.press(first, WRITES, WRITE_BYTES)
        # The node is busy writing to its disk, and would otherwise delay every poll of the nodes.
        await world.system.pause([first])
        second = await leader_among(world, others, before)
        if second is not None:
            await world.system.kill([second])
        return second

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.links.release(fault.number)
        await world.system.resume(injection.nodes)
        await world.launch(await world.dead(injection.nodes))


async def _apart(world: World, fault: Fault, nodes: Sequence[str], company: Collection[str]) -> None:
    """Isolate each node outside ``company`` from all other nodes."""
    alone = [name for name in nodes if name not in company]
    links = [both_ways([name], [other for other in nodes if other != name]) for name in alone]
    await world.links.cut(fault.number, sorted(frozenset().union(*links)))


async def _leads_and_commits(world: World, first: str) -> bool:
    """Wait until ``first`` leads again, and then until it commits something new or REPLICATE_S has passed.

    Returns False if it does not become the leader.
    """
    # Read this before ``first`` leads, so that entries which it commits at once also count as new.
    known = world.survey.commit
    if await leader_among(world, [first], world.survey.term) is None:
        return False
    await poll_until(world, REPLICATE_S, lambda: world.survey.commit > known)
    return True
