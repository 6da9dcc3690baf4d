"""Follows a node's replicas after its start, until they have loaded and caught up.

A rolling restart stops the next node when this one is ready. A replica that still loads or lags cannot acknowledge new
entries, so that stop would take the majority of its group away.

Invariant: a start that is over stays over. Otherwise one group that lags or moves would take the node, with all its
other groups, out of a load balancer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final

from dkv.raft.contracts import GroupId
from dkv.raft.host import Host
from dkv.sharding.reconciler import StoredReplicas
from dkv.sharding.routing import Routing
from dkv.slots import HOME

POLL_S: Final = 0.05
"""How often the replicas are looked at until the start is over: half a heartbeat."""


class Startup:
    """The progress of one start. ``stored`` is None for a node that has no files."""

    def __init__(self, routing: Routing, host: Host, stored: StoredReplicas | None) -> None:
        self._routing = routing
        self._host = host
        self._stored = stored
        self._is_over = False
        self._in_contact_since = inf
        """Since when the home group's leader is heard. Before that the node may be cut off, which excuses no group."""

    async def run(self, on_loaded: Callable[[], None]) -> None:
        """Call ``on_loaded`` once the replicas on the disk have loaded. Then end the start, also if no probe asks."""
        # On a full disk no replica opens until there is room. A service manager would restart the node in vain.
        while not (self._has_loaded() or self._host.space.full):  # noqa: ASYNC110 - only during the start
            await asyncio.sleep(POLL_S)
        on_loaded()
        while self.check():  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)

    def check(self) -> list[str]:
        """Return a clause for each replica that the start waits for. If there is none, the start is over."""
        if self._is_over:
            return []
        hears_leader = self._routing.home.replica.leader is not None
        self._in_contact_since = min(self._in_contact_since, self._routing.clock.now()) if hears_leader else inf
        awaited = [f"group {group} {lack}" for group in self._hosted() if (lack := self._lack(group))]
        self._is_over = not awaited
        return awaited

    def _lack(self, group: GroupId) -> str | None:
        if not self._is_loaded(group):
            return "is loading"
        replica = self._routing.local[group].replica
        if group == HOME and replica.leader is None:
            return "waits for a leader"
        if replica.has_caught_up:
            return None
        if replica.leader is not None:
            return "is catching up"
        return None if replica.is_election_overdue(self._in_contact_since) else "waits for a leader"

    def _hosted(self) -> list[GroupId]:
        routing = self._routing
        routing.follow()
        return sorted({HOME, *(group for group, place in routing.table.groups.items() if routing.me in place.hosts)})

    def _is_loaded(self, group: GroupId) -> bool:
        local = self._routing.local.get(group)
        return local is not None and local.replica.has_loaded

    def _has_loaded(self) -> bool:
        """Whether all replicas have loaded that need no other node for it. To open a closed one takes a majority."""
        groups = self._hosted()
        if (stored := self._stored) is not None:
            groups = [group for group in groups if group in stored.groups and group not in stored.closed_replicas]
        return all(map(self._is_loaded, groups))
