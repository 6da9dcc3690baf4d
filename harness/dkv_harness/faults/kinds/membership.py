"""Faults that add and remove members or transfer the leadership, while the load and other faults go on.

Healing removes a member for each one added and adds one for each removed, so a cluster ends as large as it began. A
refused change (no leader just now, or another change under way) is retried, as an operator would do.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable
from functools import partial
from typing import TYPE_CHECKING

from dkv_harness.cluster.access.links import both_ways
from dkv_harness.errors import Refused
from dkv_harness.faults.fault import ClusterShape, Draft, Family, Fault, Injection, Kind, milli
from dkv_harness.faults.kinds.process import poll_until, slow_down
from dkv_harness.faults.world import World
from dkv_harness.interfaces import Ability

if TYPE_CHECKING:
    import random


CHANGED_S = (0.5, 3.0)
SLOW_S = (0.08, 0.2)
"""The range of link delays for the fault ``slow-remove``, which removes a node over slow links.

The removal takes several such delays. They are short enough that heartbeats still arrive in time.
"""
UNDER_WAY_S = 0.6
"""The wait between delaying the links and removing the node, so that even the slowest link has messages in flight."""
RETRY_TIMEOUT_S = 8.0
"""How long a refused membership change is retried. It is enough time for several elections."""
AGAIN_S = 0.3
WHOLE_S = 8.0
"""How long to wait for a leader after a partition, before checking which nodes are still members."""
ABSENT_S_MAX = 6.0
"""The maximum time for which a follower is cut off in order to make it miss a membership change.

The limit matters if the change does not finish, for example because it cannot commit without that follower.
"""
TRIM_S = 1.2
"""How long a follower stays cut off after a membership change that it is meant to miss.

In this time the other nodes can trim the change from their logs.
"""


async def retry_refused[T](world: World, change: Callable[[], Awaitable[T]]) -> T:
    """Retry ``change`` while it is refused, for at most RETRY_TIMEOUT_S. Raises Refused or Undecided."""
    give_up = world.clock() + RETRY_TIMEOUT_S
    while True:
        try:
            return await change()
        except Refused:
            if world.clock() > give_up:
                raise
        await world.sleep(AGAIN_S)


async def take_out_member(world: World, name: str, change: Callable[[str], Awaitable[None]]) -> None:
    """Remove the node ``name`` from the cluster by calling ``change(name)``, with retries as in ``retry_refused``.

    If that raises, ``world`` remembers the node, and the end of the run checks whether it was removed.
    """
    world.leaving.add(name)
    await retry_refused(world, partial(change, name))
    world.leaving.discard(name)


def agreed_voters(world: World) -> tuple[str, ...]:
    """Return the voters as the leader reports them, or () if there is no leader or a node is in a later term."""
    survey = world.survey
    leader = survey.samples.get(survey.claimant)
    return leader.voters if leader is not None and leader.term == survey.term else ()


async def _are_voters(world: World, names: Collection[str], *, expected: bool) -> bool | None:
    """Whether some node reports that all of ``names`` are voters or, if ``expected`` is false, that none of them is.

    Return None if no node reports a list of voters.
    """
    reports = [sample.voters for sample in (await world.system.survey()).samples.values() if sample.voters]
    if not reports:
        return None
    return any(all((name in voters) == expected for name in names) for voters in reports)


async def replace_removed(world: World, names: Iterable[str]) -> None:
    """Restore the cluster's size after removal requests whose outcome is unknown.

    For each node in ``names`` that is no longer a voter, finish its removal and add a new node.
    """
    await poll_until(world, WHOLE_S, lambda: bool(agreed_voters(world)))
    voters = agreed_voters(world)
    for name in names:
        if voters and name not in voters and name in world.system.nodes:
            await take_out_member(world, name, world.changes.remove)
            await retry_refused(world, world.changes.add)


def _absentees(world: World, fault: Fault, spared: Collection[str] = ()) -> list[str]:
    """Return a list with the follower to cut off during a membership change, so that it misses the change.

    The list is empty unless the fault has the parameter ``absent_follower``. Nodes in ``spared`` are not chosen.
    """
    if not fault.parameters.get("absent_follower"):
        return []
    return [name for name in world.survey.names if name != world.survey.claimant and name not in spared][:1]


async def _change_without[T](
    world: World, fault: Fault, absent: Collection[str], change: Callable[[], Awaitable[T]]
) -> T:
    """Run the membership change ``change`` while the nodes in ``absent`` are cut off from the other nodes."""
    if not absent:
        return await change()
    await world.links.cut(
        fault.number, both_ways([*absent], [name for name in world.survey.names if name not in absent])
    )
    changing = asyncio.ensure_future(change())
    try:
        await asyncio.wait([changing], timeout=ABSENT_S_MAX)
        await world.sleep(TRIM_S)
        await world.links.release(fault.number)
        return await changing
    finally:
        changing.cancel()


class MembersKind(Kind):
    """Base of the faults that change the membership, and restore the cluster's size when healed."""

    family = Family.MEMBERS
    needs = frozenset({Ability.MEMBERS})
    nodes_min = 3
    changes_voters = True

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(*CHANGED_S)), (rng.choice(("leader", "follower")),))


class Add(MembersKind):
    """A fault that adds a node to the cluster. When the fault is healed, that node leaves again.

    With the parameter ``absent_follower``, one follower is cut off while the node joins, and a different follower while
    it leaves. Each must learn of the change that it missed later, perhaps from a snapshot. Two different followers are
    used because a follower that missed both changes would end up with the correct list of voters without learning
    anything.
    """

    name = "add"
    does = "adds a node to the cluster, which later leaves again"

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(*CHANGED_S)))

    def vary(self, draft: Draft, turn: int) -> Draft:
        """Always return the variant of this fault in which a follower is cut off and misses the join.

        A plain join needs no variant here, because healing the other membership faults already tests it.
        """
        return Draft(ABSENT_S_MAX, parameters={"absent_follower": True})

    def lost(self, draft: Draft | Fault, cluster: ClusterShape) -> int:
        return int("absent_follower" in draft.parameters)

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        absent = _absentees(world, fault)
        name = await _change_without(world, fault, absent, partial(retry_refused, world, world.changes.add))
        detail = f"{absent[0]} is cut off while it joins, and another follower while it leaves" if absent else ""
        has_joined = partial(_are_voters, world, [name], expected=True)
        return Injection(
            (name,), detail=detail, facts={each: {} for each in absent}, at_s=world.clock(), evidence=has_joined
        )

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        for name in injection.nodes:
            if name in world.system.nodes:
                absent = _absentees(world, fault, spared=(name, *injection.facts))
                await _change_without(world, fault, absent, partial(take_out_member, world, name, world.changes.leave))


class Remove(MembersKind):
    """Removes a running member. Healing adds a new one."""

    name = "remove"
    does = "removes a running member, and later adds a new one"

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        for name in nodes:
            await self.take_out(world, name)
        return Injection(nodes, at_s=world.clock(), evidence=partial(_are_voters, world, nodes, expected=False))

    async def take_out(self, world: World, name: str) -> None:
        await take_out_member(world, name, world.changes.remove)

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        for name in injection.nodes:
            if name not in world.system.nodes:
                await retry_refused(world, world.changes.add)
            elif await world.dead([name]):
                await world.launch([name])


class Leave(Remove):
    """Makes a member leave gracefully. Healing adds a new one."""

    name = "leave"
    does = "lets a member leave, and later adds a new one"

    async def take_out(self, world: World, name: str) -> None:
        await take_out_member(world, name, world.changes.leave)


class Replace(Remove):
    """Simulates a machine that is lost for good: kills a member and removes it while dead. Healing adds a new one."""

    name = "replace"
    does = "kills a member for good, removes it, and later adds a new one"
    needs = frozenset({Ability.MEMBERS, Ability.PROCESS})

    async def take_out(self, world: World, name: str) -> None:
        await world.system.kill([name])
        await super().take_out(world, name)


class SlowRemove(Remove):
    """Removes a member over slow links, so that its earlier acknowledgements arrive when it is no longer a member."""

    name = "slow-remove"
    does = "removes a member over slow links, and later adds a new one"
    needs = frozenset({Ability.MEMBERS, Ability.SHAPE})

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(*CHANGED_S)), ("follower",), {"delay_s": milli(rng.uniform(*SLOW_S))})

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        await slow_down(world, fault, fault.parameters["delay_s"], rng)
        await world.sleep(UNDER_WAY_S)
        injection = await super().inject(world, fault, nodes, rng)
        await world.links.release(fault.number)
        return injection

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.links.release(fault.number)  # The delays are still in place if the removal was refused.
        await super().heal(world, fault, injection)


class Transfer(MembersKind):
    """Transfers the leadership to a follower."""

    name = "transfer"
    does = "transfers the leadership to a follower"
    claims = False
    changes_voters = False

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(0.2, 1.0)), ("follower",))

    def lost(self, draft: Draft | Fault, cluster: ClusterShape) -> int:
        return 0

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        former = world.survey.claimant
        await retry_refused(world, partial(world.changes.transfer, nodes[0]))
        leader = (await world.system.survey()).claimant
        return Injection(nodes, at_s=world.clock(), was_felt=leader == nodes[0] and leader != former)

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        return None
