"""A process that also runs the product's joiner and autopilot, and serves the REST requests of other members."""

from __future__ import annotations

import asyncio
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import msgspec

import dkv
from dkv.directory import MemberInfo, load_hints
from dkv.errors import FatalError, NotReady
from dkv.node.join import REMOVED, Joiner
from dkv.node.status import NodeOperations
from tests.sim.shards.process import HINTS, Process, member_of

if TYPE_CHECKING:
    from tests.sim.shards.members.world import MembersWorld

EXIT_S = 0.05
"""A node that stops for good still answers for this long."""


class MemberProcess(Process):
    world: MembersWorld
    is_stopping = False

    async def _start(self) -> None:
        has_just_joined = not self.storage.groups and self.me not in self.world.founders
        await super()._start()
        self.operations = NodeOperations(self.config, dkv.__version__, self.loop, self._stop_for_good)
        self.operations.open(self.components)
        if has_just_joined:
            self.operations.delay_first_readiness()
        self.host.now_and_then.append(self._follow_role)
        joiner = Joiner(member_of(self.me), (), self.gossip, self.call, self.loop)
        self.spawn(joiner.maintain_membership(self.components, asyncio.Event(), self._stop_for_good))
        self.spawn(self.components.pilot.run())
        self.spawn(self.components.leadership.low_disk.run())

    async def begin_stop(self) -> None:
        """Do what a node does at SIGTERM before it closes its ports."""
        self.is_stopping = True
        await self.components.leadership.stop()

    def _hints(self) -> list[MemberInfo]:
        saved = self.storage.files.contents().get(HINTS.name, b"")
        return load_hints(SimpleNamespace(read_bytes=lambda: saved))

    def _follow_role(self) -> None:
        others = set(self.home.voters) - {self.me}
        assert self.home._library.others == others, f"the library and the log count different voters at {self.me}"
        if self.components.membership.is_removed:
            self._stop_for_good(REMOVED)

    def _stop_for_good(self, why: str) -> None:
        self.world.clock.after(EXIT_S, partial(self.world.exit, self))

    def die(self, error: BaseException) -> None:
        if self.storage.had_io_error and isinstance(error, FatalError):
            self.world.clock.after(0, partial(self.world.misfortunes.crash, self))
        else:
            super().die(error)

    async def call(self, rest: str, method: str, path: str, body: Any, deadline: float) -> Any:
        return await self.world.request(self.me, rest, method, path, body, deadline)

    async def serve(self, method: str, path: str, body: Any, deadline: float) -> Any:
        """Answer as ``dkv.api.routes.admin`` does."""
        match method, path:
            case "POST", "/join":
                return msgspec.to_builtins(await self.operations.join(body, deadline))
            case "DELETE", _:
                return await self.operations.remove(path.removeprefix("/nodes/"), deadline)
            case "GET", "/nodes":
                return self.operations.nodes()
            case "GET", "/readyz":
                return await self._check_readiness(deadline)
        raise AssertionError(f"{method} {path} is not modelled")

    async def _check_readiness(self, deadline: float) -> None:
        checks = await self.operations.readiness(deadline)
        if self.is_stopping or self.components.membership.is_leaving:
            checks["running"] = "this node is shutting down"
        if set(checks.values()) != {"ok"}:
            error = NotReady(f"This node does not serve now: {checks}.")
            error.details["checks"] = checks
            raise error
