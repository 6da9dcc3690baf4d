"""``Revocation`` makes a revoked token stop working in all groups, though only home knows of tokens. The sharded store
asks it before each request.

A change of a token is answered when every member has applied it, or else after the time in which a node that is cut off
from home notices that. Such a node serves no keys until it has caught up again, if it knows any token.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from dkv.errors import DkvError, NoLeader
from dkv.kv.commands import Row
from dkv.protocol.auth import ROW_PREFIX
from dkv.sharding.routing import ATTEMPT_S, PAUSE_S_MAX, Routing
from dkv.sharding.rpc import Request
from dkv.sharding.tasks import Tasks, outcomes, successes


class CatchUp(Request, frozen=True):
    """Answer once all is applied that home has committed."""


class Revocation:
    """``notice_s``: how long a node takes at most to notice that it hears no leader."""

    def __init__(self, routing: Routing, tasks: Tasks, notice_s: float) -> None:
        self._routing, self._tasks, self._notice_s = routing, tasks, notice_s
        self._gap_s = notice_s / 4
        """It goes on for so long without a turn in which it knows home's leader, which outlasts most elections."""
        self._heard_at = float("-inf")
        self._is_behind = False
        self._system: Mapping[str, Row] = {}
        self._has_tokens = False
        routing.rpc.serve(CatchUp, lambda _, deadline: routing.confirm(deadline))

    def follow(self) -> None:
        """After each turn."""
        now, system = self._routing.clock.now(), self._routing.home.replica.machine.system
        if self._routing.home.store.view().leader is not None:
            # Hearing a leader again, after a cut, a pause or a start, is not having applied what came meanwhile.
            if now - self._heard_at > self._gap_s and not self._is_behind:
                self._is_behind = True
                self._tasks.spawn(self._catch_up())
            self._heard_at = now
        if system is not self._system:
            self._system, self._has_tokens = system, any(key.startswith(ROW_PREFIX) for key in system)

    async def _catch_up(self) -> None:
        while self._is_behind:
            try:
                await self._routing.confirm(self._routing.clock.now() + ATTEMPT_S)
                self._is_behind = False
            except DkvError:
                await asyncio.sleep(PAUSE_S_MAX)

    def check(self) -> None:
        """Raises ``NoLeader``."""
        if self._has_tokens and (self._is_behind or self._routing.clock.now() - self._heard_at > self._gap_s):
            raise NoLeader(
                "This node has lost touch with group 1, so it cannot know which tokens hold. Nothing was done; ask "
                "another node, or again shortly.",
                retry_after_s=0.1,
            )

    async def spread(self) -> None:
        routing = self._routing
        until, members = (
            routing.clock.now() + self._notice_s + self._gap_s,
            [each.identity for each in routing.directory.members()],
        )
        ends = await outcomes({node: routing.rpc.ask(node, CatchUp(), type(None), until) for node in members})
        if len(successes(ends)) < len(members):
            await asyncio.sleep(routing.clock.until(until))
