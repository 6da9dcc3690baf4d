"""An operator's commands. Each raises ``DkvError`` if the cluster refuses it or does not answer."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from dkv.directory import name_in
from dkv.errors import DkvError, NoLeader
from dkv.raft.contracts import NodeId
from dkv.slots import HOME

if TYPE_CHECKING:
    from tests.sim.shards.members.world import MembersWorld

TIMEOUT_S = 3.0
KINDS = ("add", "transfer", "remove", "retire", "leave", "swap", "replace")


class Commands:
    def __init__(self, world: MembersWorld) -> None:
        self._world = world
        self._rng = world.rng

    def _leader(self) -> NodeId:
        if (leader := self._world.leader(HOME)) is None:
            raise NoLeader("No node leads.")
        return leader.me

    async def transfer(self, node: NodeId | None) -> None:
        name = node and name_in(node)
        await self._world.call(self._leader(), lambda at, deadline: at.operations.transfer(name, deadline), TIMEOUT_S)

    async def remove(self, node: NodeId, timeout_s: float = TIMEOUT_S) -> None:
        name = name_in(node)
        await self._world.call(self._leader(), lambda at, deadline: at.operations.remove(name, deadline), timeout_s)

    async def leave(self, node: NodeId, timeout_s: float = TIMEOUT_S) -> None:
        await self._world.call(node, lambda at, deadline: at.operations.leave(deadline), timeout_s)

    async def retire_leader(self) -> None:
        former = self._leader()
        await self.transfer(None)
        await self.remove(former)

    async def run_any(self) -> None:
        """A random command that keeps the cluster near its size."""
        world = self._world
        kind = self._rng.choice(KINDS)
        if len(world.present()) < 3:
            kind = "add"
        elif kind in ("add", "swap") and len(world.present()) > world.profile.nodes + self._rng.randrange(2):
            kind = "remove"
        node = self._rng.choice(sorted({*world.voters, *world.present()}))
        world.note(f"commands to {kind}", node)
        try:
            await self._run(kind, node)
        except DkvError as error:
            world.note("commands that failed", kind, error)

    async def _add(self, wait_s: float) -> None:
        joiner = self._world.add()
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await self._world.until(lambda: joiner in self._world.voters, 0.02)

    async def _run(self, kind: str, node: NodeId) -> None:
        world = self._world
        match kind:
            case "add":
                await self._add(self._rng.choice((0, TIMEOUT_S)))
            case "swap":
                await self._add(TIMEOUT_S)
                await self.leave(node)
            case "transfer":
                await self.transfer(self._rng.choice((node, node, None)))
            case "remove":
                await self.remove(node)
            case "retire":
                await self.retire_leader()
            case "leave":
                await self.leave(node)
            case "replace" if world.is_stormy and world.majority.can_lose(node):
                world.destroy(node)
                world.add("" if world.profile.cluster_size else name_in(node))
