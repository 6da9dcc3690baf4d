"""Who shards the cluster while it runs, moves things by hand, and lets nodes come and go."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from dkv.directory import name_in
from dkv.errors import DkvError
from dkv.placement.orders import MoveOrder, SettingsOrder
from dkv.slots import HOME, slot_of
from tests.sim.shards.process import NODES, Process

if TYPE_CHECKING:
    from tests.sim.shards.world import World

Order = Callable[[Process, float], Awaitable[object]]


class Operator:
    def __init__(self, world: World) -> None:
        self._world, self._rng, self._profile, self._truth = world, world.rng, world.profile, world.truth

    async def _order(self, order: Order) -> bool:
        if (leader := self._world.leader(HOME)) is not None:
            with suppress(DkvError):
                await self._world.call(leader.me, order, 1.5)
                return True
        await asyncio.sleep(0.1)
        return False

    async def insist(self, order: Order) -> None:
        """The world's own limit of time ends it if it never succeeds."""
        while not await self._order(order):
            pass

    async def configure(self, **settings: int) -> None:
        await self.insist(lambda at, deadline: at.sharding.balancer.configure(SettingsOrder(**settings), deadline))

    async def move(self, order: MoveOrder) -> None:
        self._world.tell(order)
        await self._order(lambda at, deadline: at.sharding.balancer.move(order, deadline))

    async def move_slots(self) -> None:
        profile, rng = self._profile, self._rng
        order = SettingsOrder(profile.groups, profile.replicas, profile.balance)
        while not self._truth.table.version:
            await self._order(lambda at, deadline: at.sharding.balancer.configure(order, deadline))
        while self._world.is_stormy:
            slots = [slot_of(key) for key in rng.sample(self._world.keys, rng.choice((1, 4, 6)))]
            owners = self._truth.table.slots
            target = rng.choice([group for group in range(1, profile.groups + 1) if group != owners[slots[0]]])
            await self.move(MoveOrder(target, [slot for slot in slots if owners[slot] == owners[slots[0]]]))
            await asyncio.sleep(rng.random() * 0.3)

    async def move_replicas(self) -> None:
        rng = self._rng
        while self._world.is_stormy:
            group, placement = rng.choice(list(self._truth.table.groups.items()))
            one = name_in(rng.choice(placement.replicas))
            free = [name_in(node) for node in self._world.processes if node not in placement.replicas]
            if free and group != HOME:
                await self.move(MoveOrder(group, source=one, target=rng.choice(free)))
            elif rng.random() < 0.4:
                await self.move(MoveOrder(group, leader=one))
            await asyncio.sleep(rng.random())

    async def change_the_cluster(self) -> None:
        await asyncio.sleep((0.2 + 0.6 * self._rng.random()) * self._profile.storm_s)
        changes = {"join": self.join, "leave": self._leave, "death": self._lose, "settings": self._resize}
        if self._profile.change:
            await changes[self._profile.change]()

    async def join(self) -> None:
        node = NODES[self._profile.nodes]
        self._world.clock.after(0, partial(self._world.start, node))
        await self.insist(lambda at, deadline: at.host.add_voter(HOME, node, deadline))
        self._world.note("joins", node)

    async def _leave(self) -> None:
        node = self._rng.choice(self._world.founders)

        async def remove(at: Process, deadline: float) -> None:
            if at.me == node:
                await at.host.transfer(HOME, None, deadline)
            await at.sharding.balancer.evacuate(node, deadline)
            await at.host.remove_voter(HOME, node, deadline)

        await self.insist(remove)
        self._world.note("leaves", node)
        self._world.bury(node)

    async def _lose(self) -> None:
        """For good, at a moment when the table says that the cluster can lose a node."""
        groups = self._truth.table.groups
        if len(groups) == self._profile.groups and all(each.can_lose for each in groups.values()):
            node = self._rng.choice(self._world.founders)
            self._world.note("deaths", node)
            self._world.bury(node)

    async def _resize(self) -> None:
        if self._truth.table.version and self._world.is_stormy:
            await self.configure(groups=self._profile.groups + self._rng.randrange(2), replicas=self._rng.randint(1, 3))
            self._world.note("changes of settings")
