"""Tracks a node's startup, which is complete when its replicas have loaded, have caught up and are voters.

The node reports itself as ready only then, because a rolling restart stops the next node as soon as this one is ready.
A replica that is still loading or lagging cannot acknowledge new entries, so stopping another node would leave its
group without a majority.

A new member is assigned replicas only after it has become a voter of the home group (group 1). So its startup also
waits for the groups to which the planner is still going to add it.

Invariant: once startup is complete, it stays complete. Otherwise one group that lags or moves would make a load
balancer drop the whole node, with all its other groups.
"""

import asyncio
from collections.abc import Callable, Iterable
from math import inf
from typing import Final

from dkv.directory import name_in
from dkv.raft.contracts import GroupId, NodeId
from dkv.raft.host import Host
from dkv.sharding.reconciler import StoredReplicas
from dkv.sharding.routing import Routing
from dkv.slots import HOME

POLL_S: Final = 0.05
"""How often the replicas are checked until startup is complete: half of the heartbeat interval."""

UNLED_S: Final = 2.5
"""A starting node stops waiting to become a voter of a group once that group has had no leader for this long.

The placement table says whether a group has a leader. The time is enough for two elections.
"""


class Startup:
    """Tracks whether a node's startup is complete. ``stored`` is None for a node that has no files."""

    def __init__(self, routing: Routing, host: Host, stored: StoredReplicas | None) -> None:
        self._routing = routing
        self._host = host
        self._stored = stored
        self._is_over = False
        self._in_contact_since = inf
        """The time since which this node has been in contact with the leader of group 1, or infinity if it is not.

        Startup gives up on a group that has had no leader for ``UNLED_S``. Only the time in contact counts towards that
        limit, because before then this node itself may have been cut off.
        """
        self._led_at: dict[GroupId, float] = {}
        """For each group in which this node waits to become a voter, when the placement table last named a leader."""

    async def run(self, on_loaded: Callable[[], None]) -> None:
        """Call ``on_loaded`` once the replicas on the disk have loaded, then poll until startup is complete.

        The polling ensures that startup completes even if no readiness probe calls ``check``.
        """
        # On a full disk no replica opens until there is room. A service manager would restart the node in vain.
        while not (self._has_loaded() or self._host.space.full):  # noqa: ASYNC110 - only during the start
            await asyncio.sleep(POLL_S)
        on_loaded()
        while self.check():  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)

    def check(self) -> list[str]:
        """Return a phrase such as "group 2 is loading" for each group that startup still waits for.

        An empty list means that startup is complete.
        """
        if self._is_over:
            return []
        hears_leader = self._routing.home.replica.leader is not None
        self._in_contact_since = min(self._in_contact_since, self._routing.clock.now()) if hears_leader else inf
        lacks = {group: self._lack_of_data(group) for group in self._hosted()}
        for group in self._routing.table.groups:
            lacks[group] = lacks.get(group) or self._lack_of_vote(group)
        awaited = [f"group {group} {lack}" for group, lack in sorted(lacks.items()) if lack]
        self._is_over = not awaited
        return awaited

    def _lack_of_vote(self, group: GroupId) -> str | None:
        routing = self._routing
        if group == HOME:
            voters = routing.home.replica.voters
            is_awaited = routing.me not in voters or self._has_former_identity(voters)
        else:
            is_awaited = self._is_joining(group) and self._may_be_led(group)
        return "is still taking this node in" if is_awaited else None

    def _is_joining(self, group: GroupId) -> bool:
        """Whether this node is being added to the group, or may be chosen to replace a missing replica of it."""
        routing = self._routing
        placement = routing.table.groups[group]
        if routing.me in placement.replicas:
            return routing.me in placement.adding or self._has_former_identity(placement.hosts)
        members = set(placement.replicas).intersection(routing.home.replica.voters)
        return len(members) < routing.table.settings.replicas or self._has_former_identity(placement.hosts)

    def _has_former_identity(self, nodes: Iterable[NodeId]) -> bool:
        """Whether ``nodes`` includes an earlier identity of this node, that is, another id with the same name.

        No process uses that id any more, so a group that has it as a voter effectively has one voter down.
        """
        me = self._routing.me
        return any(node != me and name_in(node) == name_in(me) for node in nodes)

    def _may_be_led(self, group: GroupId) -> bool:
        now = self._routing.clock.now()
        if group not in self._led_at or self._routing.table.groups[group].leader is not None:
            self._led_at[group] = now
        return now - self._led_at[group] < UNLED_S

    def _lack_of_data(self, group: GroupId) -> str | None:
        if not self._is_loaded(group):
            return "is loading"
        replica = self._routing.local[group].replica
        if group == HOME and replica.leader is None:
            return "waits for a leader"
        if replica.freshness.has_caught_up:
            return None
        if replica.leader is not None:
            return "is catching up"
        return None if replica.freshness.is_election_overdue(self._in_contact_since) else "waits for a leader"

    def _hosted(self) -> list[GroupId]:
        routing = self._routing
        routing.follow()
        return sorted({HOME, *(group for group, place in routing.table.groups.items() if routing.me in place.hosts)})

    def _is_loaded(self, group: GroupId) -> bool:
        local = self._routing.local.get(group)
        return local is not None and local.replica.freshness.has_loaded

    def _has_loaded(self) -> bool:
        """Whether all replicas that can be opened without other nodes have loaded.

        A replica that is marked as closed does not count, because opening it needs a majority of the cluster.
        """
        groups = self._hosted()
        if (stored := self._stored) is not None:
            groups = [group for group in groups if group in stored.groups and group not in stored.closed_replicas]
        return all(map(self._is_loaded, groups))
