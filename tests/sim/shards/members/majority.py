"""Chooses and heals a majority, and says what the cluster still owes it.

A *majority* here has more than half of every set of voters that may be in force, in every group. While a change of the
voters is not committed, Raft may need either set.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from functools import partial
from typing import TYPE_CHECKING

from dkv.errors import DkvError
from dkv.kv.commands import Command, Op
from dkv.protocol.levels import Level
from dkv.raft.configuration import fold
from dkv.raft.contracts import GroupId, NodeId
from dkv.raft.election import is_majority
from dkv.slots import HOME
from tests.sim.shards.process import Process

if TYPE_CHECKING:
    from tests.sim.shards.members.world import MembersWorld

REQUEST_S = 5.0
"""The default timeout of the product's clients."""


class Majority:
    """``nodes`` are healthy, and so are the links between them."""

    def __init__(self, world: MembersWorld) -> None:
        self._world = world
        self.nodes: list[NodeId] = []

    def voter_sets(self) -> set[tuple[GroupId, frozenset[NodeId]]]:
        """The committed voters of each group, and those that some node's log may still get committed."""
        world = self._world
        found = set()
        for group, known in world.truth.groups.items():
            disks = [world.disks.get(node, {}).get(group) for node in world.present()]
            logs = [disk.durable.entries for disk in disks if disk is not None]
            logs += [replica.log.entries for replica in world.replicas(group).values()]
            for log in ([], *logs):
                tail = [entry for entry in log if entry.index > known.last.index and entry.term >= known.last.term]
                found.add((group, frozenset(fold(known.voters, tail))))
        return found

    def is_among(self, nodes: Collection[NodeId]) -> bool:
        present = set(nodes).intersection(self._world.present())
        return all(is_majority(present, voters) for _, voters in self.voter_sets())

    def can_lose(self, node: NodeId) -> bool:
        return node in self._world.processes and self.is_among(set(self._world.present()) - {node})

    async def extend(self, avoided: Collection[NodeId] = ()) -> None:
        """Add as few nodes as make a majority, and heal them. The nodes left out of a new majority get more faults."""
        world = self._world
        chosen = world.present()
        spare = [node for node in world.rng.sample(chosen, len(chosen)) if node not in self.nodes]
        leader = world.leader(HOME)
        first = leader.me if leader and world.rng.random() < 0.4 else None
        for node in sorted(spare, key=lambda node: (node not in avoided, node != first)):
            if node in world.voters and self.is_among(set(chosen) - {node}):
                chosen.remove(node)
                if not self.nodes and world.rng.random() < 0.7:
                    world.clock.after(0, partial(world.misfortunes.disable, node))
        await self.heal(chosen)

    async def heal(self, nodes: list[NodeId]) -> None:
        self.nodes = nodes
        self._world.note("majorities", nodes)
        await asyncio.sleep(0.06)  # A doomed process has crashed by then.
        self._world.clock.after(0, partial(self._world.misfortunes.heal, nodes))
        await asyncio.sleep(0.01)

    async def lack(self) -> str:
        """Return what does not work, or "". Reads come first, since a cluster must also recover without writes."""
        world = self._world
        for group in list(world.truth.groups):
            if lack := await self._lack_in(group):
                return f"group {group} {lack}"
        leaders = [world.leader(group) for group in world.truth.groups]
        if not all(leader and leader.me in self.nodes for leader in leaders):
            world.counts["recoveries under a leader with faults"] += 1
            return ""
        members = [member.identity for member in leaders[0].components.directory.members()]
        if learners := [node for node in self._running() if node in members and node not in world.voters]:
            return f"a healthy member gets no vote: {learners}"
        return await self._lack_of_clients()

    def _running(self) -> list[NodeId]:
        return [node for node in self.nodes if node in self._world.processes]

    async def _lack_in(self, group: GroupId) -> str:
        """The leader may be outside the majority. Raft promises nothing to a node that has no sound link to it."""
        world = self._world
        if (leader := world.leader(group)) is None:
            return "has no leader"
        voters = [node for node in self._running() if node in world.truth.groups[group].voters]
        for node in voters:
            try:
                if world.misfortunes.are_linked(node, leader.me):
                    await world.call(node, partial(_read, group), REQUEST_S)
            except DkvError as error:
                return f"serves no read: at {node}, under {leader.me}: {error}"
        try:
            await world.call(leader.me, partial(_write, group), REQUEST_S)
        except DkvError as error:
            return f"takes no write: at {leader.me}: {error}"
        return ""

    async def _lack_of_clients(self) -> str:
        world = self._world
        world.clients.nodes = [node for node in self._running() if node in world.voters]
        try:
            await world.clients.audit()
            await world.clients.transfer()
        except DkvError as error:
            return f"a client's request fails: {error}"
        finally:
            world.clients.nodes = []
        return ""


async def _read(group: GroupId, at: Process, deadline: float) -> None:
    await at.sharding.routing.hosted(group).store.read([], Level.LINEARIZABLE, deadline=deadline)


async def _write(group: GroupId, at: Process, deadline: float) -> None:
    """An entry that changes no key, so that it works in a group without slots."""
    await at.sharding.routing.hosted(group).store.write([Command(Op.CLOCK)], deadline=deadline)
