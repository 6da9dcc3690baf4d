"""Damage in a sharded world: all groups of a node share the product's log, whose files go bad while it is stopped.

One node at a time is hit, when the table says that the cluster can lose one. A node that finds itself damaged is lost
to all its groups, and a new one joins. No damage follows that, since the former one keeps its vote in the home group.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING

from dkv.cluster.damage import read_replica
from dkv.raft.contracts import Damaged, NodeId
from tests.sim.file_disk import DataDirectory
from tests.sim.shards.rules import Broken, Rule

if TYPE_CHECKING:
    from tests.sim.shards.world import World

PROFILE = {"damage": True, "nodes": 4, "replicas": 3, "change": "", "storm_s": 3.0}
"""What such a world has in the place of its seed's choice."""
PAUSE_S_MAX = 0.8


class Damages:
    """``directories`` stays empty in a world without damage."""

    def __init__(self, world: World) -> None:
        self._world, self._rng = world, world.rng
        self.directories: dict[NodeId, DataDirectory] = {}

    async def run(self) -> None:
        world = self._world
        while world.is_stormy and not world.buried:
            world.clock.after(0, self._strike)
            await asyncio.sleep(self._rng.random() * PAUSE_S_MAX)
        if world.buried:
            await world.operator.join()

    def _strike(self) -> None:
        world, groups = self._world, self._world.truth.table.groups
        is_whole = not world.buried and not any(each.damage for each in self.directories.values())
        can_lose = len(groups) == world.profile.groups and all(each.can_lose for each in groups.values())
        if world.is_stormy and world.processes and is_whole and can_lose:
            node = self._rng.choice(list(world.processes))
            world.kill(node)
            world.note(self.directories[node].corrupt(), self.directories[node].damage, node)
            if self.may_start(node):
                world.counts["harmless"] += 1
                world.clock.after(self._rng.random() * 0.1, partial(world.start, node))

    def may_start(self, node: NodeId) -> bool:
        """Open its directory and read all its groups, as a start does."""
        if node not in self.directories:
            self.directories[node] = DataDirectory(self._rng)
        directory = self.directories[node]
        try:
            directory.open()
            for group, disk in directory.disks.items():
                sum(read_replica(directory.storage, disk.start(), group))
        except Damaged as error:
            if not directory.damage:
                raise Broken(Rule.DURABLE, f"{node} has taken a crash for damage: {error.what}") from error
            self._world.note("found damaged", node, error.what)
            self._world.bury(node)
            return False
        return True
