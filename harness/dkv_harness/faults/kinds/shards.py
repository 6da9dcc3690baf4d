"""Faults of a sharded cluster: slots, replicas and leaderships move, and the leader of one Raft group fails.

Keys are hashed into 256 slots, and the shard table assigns each slot to a group. Healing undoes no move. The cluster
rebalances by itself, which causes more moves during the faults that follow.
"""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from dkv.slots import HOME, slot_of
from dkv_harness.cluster.configuration.layout import GROUPS_MAX
from dkv_harness.errors import Refused, Undecided
from dkv_harness.faults.evidence import any_of
from dkv_harness.faults.fault import ClusterShape, Draft, Family, Fault, Injection, Kind, milli
from dkv_harness.faults.kinds.membership import retry_refused
from dkv_harness.faults.kinds.partitions import IsolateLeader
from dkv_harness.faults.kinds.process import DOWN_S, PAUSE_S, Kill, Pause
from dkv_harness.faults.world import GROUP_LEADER, World
from dkv_harness.interfaces import Ability
from dkv_harness.survey.shards import Table, named

if TYPE_CHECKING:
    import random

MOVING_S = (0.5, 3.0)
IDLE_SLOTS = (0, 1, 4, 16)
"""The choices for how many extra slots a slot move includes, besides the one slot that clients are using.

A slot is one of the 256 hash classes of keys.
"""
UNSEEN = "(it was not seen to finish)"
REST_S = 0.1
"""The pause between two moves of slots or replicas, so that clients can write to the new owner in between."""
UNDER_WAY_S = (0.005, 0.02, 0.05, 0.15)
"""The choices for the time between requesting a move of slots and killing a leader, in the fault ``kill-in-move``.

A move takes several Raft round trips. Each takes a millisecond on an idle machine, and tens of milliseconds on a busy
one.
"""


class MoveRequest(NamedTuple):
    """A request for a move: its HTTP body, its description for the records, and the groups that take part."""

    body: dict[str, Any]
    words: str
    groups: tuple[int, ...]


async def _table(world: World) -> Table:
    """Fetch the shard table from the leader of group 1. Raises Refused if it does not answer."""
    table = await world.sharding.table(world.survey.claimant)
    if table is None:
        raise Refused("no leader of group 1 answers")
    return table


async def _sharded_table(world: World) -> Table:
    table = await _table(world)
    if len(table.groups) < 2:
        raise Refused("the cluster has only one group so far")
    return table


def _draw_slot_move(world: World, table: Table, rng: random.Random) -> MoveRequest:
    """Draw a move of slots to another group, including one slot that clients are using.

    Clients use only a handful of the 256 slots, so a purely random choice would seldom hit one.
    """
    busy = rng.choice([slot_of(key) for key in world.busy_keys()] or range(len(table.slots)))
    source = table.slots[busy]
    others = [slot for slot, group in enumerate(table.slots) if group == source]
    slots = sorted({busy, *rng.choices(others, k=rng.choice(IDLE_SLOTS))})
    target = rng.choice([group.id for group in table.groups if group.id != source])
    return MoveRequest(
        {"slots": slots, "group": target}, f"{named(slots)} from group {source} to {target}", (source, target)
    )


class ShardsKind(Kind):
    """Base of the faults that request a change of the sharding, as an operator would. All voters stay available."""

    family = Family.SHARDS
    needs = frozenset({Ability.MEMBERS})
    claims = False

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(*MOVING_S)))

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        return None


class Moves(ShardsKind):
    """The base class of the faults that keep moving slots, replicas or leaderships while they are active.

    At least one move is always requested. If a request times out, the move may still be in progress, so it is unknown
    whether the fault has had an effect.
    """

    @abstractmethod
    def draw_move(self, world: World, table: Table, rng: random.Random) -> MoveRequest:
        """Draw the next move. Raises Refused if there is nothing to move just now."""

    @abstractmethod
    async def has_moved(self, world: World, body: dict[str, Any]) -> bool:
        """Whether the cluster shows the result of the request ``body``. Raises Refused if it cannot be asked."""

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        effects: list[bool | None] = []

        async def move() -> str:
            table = await _sharded_table(world)
            request = self.draw_move(world, table, rng)
            try:
                await world.sharding.move(table.node, request.body)
            except Undecided:  # Another fault has interfered, which is what a run is meant to test.
                effects.append(None)
                return f"{request.words} {UNSEEN}"
            if True not in effects:
                effects.append(await self._look(world, request))
            return request.words

        end = world.clock() + fault.duration_s
        done = [await retry_refused(world, move)]
        while world.clock() + REST_S < end:
            await world.sleep(REST_S)
            with suppress(Refused):
                done.append(await move())
        return Injection(detail="; ".join(done), at_s=world.clock(), was_felt=any_of(effects))

    async def _look(self, world: World, request: MoveRequest) -> bool | None:
        try:
            return await self.has_moved(world, request.body)
        except Refused:
            return None


class MoveSlots(Moves):
    """Moves slots to other groups while they are read and written."""

    name = "move-slots"
    does = "moves keys to other Raft groups while they are in use"

    def draw_move(self, world: World, table: Table, rng: random.Random) -> MoveRequest:
        return _draw_slot_move(world, table, rng)

    async def has_moved(self, world: World, body: dict[str, Any]) -> bool:
        table = await _table(world)
        return any(table.slots[slot] == body["group"] for slot in body["slots"])


class MoveReplica(Moves):
    """Moves replicas to other nodes, including nodes that held a replica of that group before."""

    name = "move-replica"
    does = "moves Raft groups' replicas to other nodes"

    def draw_move(self, world: World, table: Table, rng: random.Random) -> MoveRequest:
        group = rng.choice([group for group in table.groups if group.id != HOME])
        free = [name for name in world.survey.statuses if name not in group.replicas]
        if not free or not group.replicas:
            raise Refused(f"no replica of group {group.id} can move, because every reachable node has one already")
        source = rng.choice(group.replicas)
        target = rng.choice(free)
        body = {"group": group.id, "from": source, "to": target}
        return MoveRequest(body, f"group {group.id} from {source} to {target}", (group.id,))

    async def has_moved(self, world: World, body: dict[str, Any]) -> bool:
        table = await _table(world)
        return any(group.id == body["group"] and body["to"] in group.replicas for group in table.groups)


class MoveLeader(Moves):
    """Transfers the leaderships of groups to other replicas."""

    name = "move-leader"
    does = "transfers the leadership of Raft groups"
    nodes_min = 2

    def draw_move(self, world: World, table: Table, rng: random.Random) -> MoveRequest:
        group = rng.choice(table.groups)
        able = sorted(set(group.replicas) & set(world.survey.statuses) - {world.survey.group_claimants.get(group.id)})
        if not able:
            raise Refused(f"no follower of group {group.id} answers")
        target = rng.choice(able)
        return MoveRequest({"group": group.id, "leader": target}, f"group {group.id} to {target}", (group.id,))

    async def has_moved(self, world: World, body: dict[str, Any]) -> bool:
        survey = await world.system.survey()
        return bool(survey.group_claimants.get(body["group"]) == body["leader"])


class AddGroup(ShardsKind):
    """Adds a group, which takes its share of the slots. This shards a cluster that had only one group."""

    name = "add-group"
    does = "adds a Raft group, which takes its share of the keys"
    changes_voters = True

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        before = max(1, len((await retry_refused(world, lambda: _table(world))).groups))
        groups = min(GROUPS_MAX, before + 1)

        async def add() -> None:
            await world.sharding.set_groups((await _table(world)).node, groups)

        async def has_grown() -> bool:
            return len((await _table(world)).groups) > before

        await retry_refused(world, add)
        return Injection(detail=f"{groups} groups", at_s=world.clock(), evidence=has_grown)


class KillGroupLeader(Kill):
    """Kills the leader of a group other than the first."""

    name = "kill-group-leader"
    does = "kills the leader of one Raft group"
    family = Family.SHARDS

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(*DOWN_S)), (GROUP_LEADER,))


class PauseGroupLeader(Pause):
    """Pauses the leader of a Raft group.

    When the node resumes, other nodes lead its groups, and the groups' slots may have moved elsewhere.
    """

    name = "pause-group-leader"
    does = "freezes the leader of one Raft group"
    family = Family.SHARDS

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(*rng.choice(PAUSE_S))), (GROUP_LEADER,))


class IsolateGroupLeader(IsolateLeader):
    """Cuts a group's leader off from the other nodes. Clients still reach it, while its shard table goes stale."""

    name = "isolate-group-leader"
    does = "cuts the leader of one Raft group off from the other nodes"
    family = Family.SHARDS
    target = GROUP_LEADER


class KillInMove(Kill):
    """Kills a leader while slots (hash classes of keys) are being moved between Raft groups.

    The victim leads the source group, the target group, or group 1, which coordinates the move.
    """

    name = "kill-in-move"
    does = "kills a leader while keys move between Raft groups"
    family = Family.SHARDS
    needs = frozenset({Ability.PROCESS, Ability.MEMBERS})

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        after_s = milli(rng.choice(UNDER_WAY_S) * rng.uniform(0.5, 1.5))
        return Draft(milli(rng.uniform(*DOWN_S)), (), {"after_s": after_s})

    def lost(self, draft: Draft | Fault, cluster: ClusterShape) -> int:
        return 1

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        async def choose() -> tuple[str, MoveRequest, str]:
            table = await _sharded_table(world)
            request = _draw_slot_move(world, table, rng)
            victim = world.survey.group_claimants.get(rng.choice((HOME, *request.groups)))
            if victim is None or victim in world.claims:
                raise Refused("the chosen group has no known leader, or another fault is using its leader")
            world.claims[victim] = fault.number
            return table.node, request, victim

        async def move() -> None:
            with suppress(Refused, Undecided):
                await world.sharding.move(at, request.body)

        at, request, victim = await retry_refused(world, choose)
        moving = asyncio.create_task(move())
        try:
            await world.sleep(fault.parameters["after_s"])
            when = "after" if moving.done() else "during"
            await world.system.kill([victim])
        finally:
            moving.cancel()
        return Injection((victim,), detail=f"{when} the request to move {request.words}", at_s=world.clock())
