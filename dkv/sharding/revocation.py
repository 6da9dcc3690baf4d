"""Makes a revoked access token stop working in all groups, although only the home group (group 1) stores tokens.

A request that changes a token is answered only once every member has applied the change. If a member does not confirm
that, the answer is delayed until that member must have noticed that it is cut off from the home group.

A node that is cut off serves no keys until it has caught up again, unless the cluster has no tokens at all. The sharded
store checks this before each request.
"""

import asyncio
from collections.abc import Iterable, Mapping

from dkv.errors import DkvError, NoLeader
from dkv.kv.commands import Row
from dkv.protocol.auth import ROW_PREFIX
from dkv.raft.contracts import NodeId
from dkv.sharding.routing import ATTEMPT_S, PAUSE_S_MAX, Routing
from dkv.sharding.rpc import Request
from dkv.sharding.tasks import Tasks, outcomes, successes


class CatchUp(Request, frozen=True):
    """Asks a node to answer once it has applied everything that the home group (group 1) has committed."""


class Revocation:
    """Tracks whether this node's view of the access tokens is current.

    ``notice_s`` is the maximum time that a node takes to notice that it has lost the leader of the home group (group
    1).
    """

    def __init__(self, routing: Routing, tasks: Tasks, notice_s: float) -> None:
        self._routing = routing
        self._tasks = tasks
        self._notice_s = notice_s
        self._gap_s = notice_s / 4
        """How long the node keeps serving keys while it knows no leader of group 1, which stores the access tokens.

        Most elections take less time.
        """
        self._heard_at = float("-inf")
        self._is_behind = False
        self._system: Mapping[str, Row] = {}
        self._has_tokens = False
        routing.rpc.serve(CatchUp, lambda _, deadline: routing.confirm(deadline))

    def follow(self) -> None:
        """Record whether the leader of group 1 is known, and whether any access tokens exist.

        Called after each turn (a pass of the node's Raft work).
        """
        now = self._routing.clock.now()
        system = self._routing.home.replica.machine.system
        if self._routing.home.store.view().leader is not None:
            # After a partition, a pause or a restart, hearing a leader does not mean that the missed entries are
            # applied yet.
            if now - self._heard_at > self._gap_s and not self._is_behind:
                self._is_behind = True
                self._tasks.spawn(self._catch_up())
            self._heard_at = now
        if system is not self._system:
            self._has_tokens = any(key.startswith(ROW_PREFIX) for key in system)
            self._system = system

    async def _catch_up(self) -> None:
        while self._is_behind:
            try:
                await self._routing.confirm(self._routing.clock.now() + ATTEMPT_S)
                self._is_behind = False
            except DkvError:
                await asyncio.sleep(PAUSE_S_MAX)

    def check(self) -> None:
        """Raise ``NoLeader`` if this node may have missed the revocation of a token."""
        if self._has_tokens and (self._is_behind or self._routing.clock.now() - self._heard_at > self._gap_s):
            raise NoLeader(
                "This node cannot reach group 1, so it cannot validate tokens. Nothing was done; try "
                "another node, or retry shortly.",
                retry_after_s=0.1,
            )

    async def spread(self) -> None:
        """Wait until a change of an access token has taken effect on every member.

        Each member must either confirm that it has applied the latest entries of group 1, which stores the tokens, or
        have had enough time to notice that it is cut off.
        """
        routing = self._routing
        until = routing.clock.now() + self._notice_s + self._gap_s
        if await self.not_caught_up([each.identity for each in routing.directory.members()], until):
            await asyncio.sleep(routing.clock.until(until))

    async def not_caught_up(self, members: Iterable[NodeId], until: float) -> list[NodeId]:
        """Ask each member to apply the latest entries of group 1, and return those that do not confirm it in time."""
        routing = self._routing
        ends = await outcomes({node: routing.rpc.ask(node, CatchUp(), type(None), until) for node in members})
        return sorted(ends.keys() - successes(ends).keys())
