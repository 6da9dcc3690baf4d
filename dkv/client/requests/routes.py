"""A client's copy of a sharded cluster's routing table (``/v1/shards``), and when to fetch it again. Does no I/O.

Each key belongs to a *slot*, and each slot to a Raft group. For each slot, the copy has the leader and the nodes
without a replica. It only saves hops: nodes check which group owns a slot, so an outdated copy costs a redirect, and
never causes a wrong answer.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Annotated

import msgspec

from dkv.slots import HOME, SLOTS

PATH = "/v1/shards"

RENEW_S = 0.25
"""The shortest interval between fetches of the table, however many threads call and however fast slots move."""


class _Leader(msgspec.Struct, frozen=True):
    id: str
    rest: str


class _Group(msgspec.Struct, frozen=True):
    id: int
    leader: _Leader | None
    replicas: list[str]


class _Table(msgspec.Struct, frozen=True):
    version: int
    slots: Annotated[list[int], msgspec.Meta(min_length=SLOTS, max_length=SLOTS)]
    groups: list[_Group]


class Routes:
    """The table of slots. It stays empty, and is not fetched, until a reply shows that the cluster is sharded."""

    def __init__(self) -> None:
        self.is_sharded = False
        self.leaders: dict[int, str] = {}
        """The leader's address for each slot. It is not kept by group, because a redirect does not say whether the slot
        has moved to another group or the group has a new leader.
        """
        self.without_replica: dict[int, frozenset[str]] = {}
        self.changes = 0
        """How often a new table has named a leader that the previous one did not."""
        self._groups: list[int] = []
        self._named: dict[int, _Leader] = {}
        self._version = 0
        self._is_stale = False
        self._source: str | None = None
        self._asked_at = -math.inf

    def group_of(self, slot: int | None) -> int:
        """Return the group of ``slot``, or 0 while there is no table. A cluster that is not sharded has one group."""
        if slot is None:
            return HOME
        return self._groups[slot] if self._groups else 0

    def heard(self, node: str, version: str) -> None:
        """Record the routing table's ``version`` from a reply's ``X-DKV-Shards``. If it is newer, plan a fetch from
        ``node``.
        """
        if version.isascii() and version.isdigit() and len(version) < 20:
            self.is_sharded = True
            if self._is_stale or int(version) > self._version:
                self._source = node

    def forget(self, slot: int, node: str) -> None:
        """Record that ``node`` did not serve the slot. The routing table is then fetched again, even if its version is
        unchanged.
        """
        self._is_stale = True
        if self.leaders.get(slot) == node:
            del self.leaders[slot]

    def take_source(self, now: float) -> str | None:
        """Return the node from which to fetch a new routing table, or None if no fetch is due. Only one caller gets the
        node.
        """
        if self._source is None or now < self._asked_at + RENEW_S:
            return None
        source = self._source
        self._source = None
        self._asked_at = now
        return source

    def adopt(self, body: bytes, known: Collection[str]) -> None:
        """Replace the table with the one in a reply to ``GET /v1/shards``. An invalid ``body`` is ignored.

        If none of the leaders' addresses is among the client's ``known`` ones, the client is behind a load balancer or
        a forwarded port. It may be unable to reach those addresses, so it does not use them.
        """
        try:
            table = msgspec.json.decode(body, type=_Table)
        except (msgspec.DecodeError, UnicodeDecodeError):
            return
        leaders = {group.id: group.leader for group in table.groups if group.leader is not None}
        self._version, self._source, self._is_stale = table.version, None, len(leaders) < len(table.groups)
        self.changes += not leaders.items() <= self._named.items()
        self._groups = table.slots
        self._named = leaders
        if not any(leader.rest in known for leader in leaders.values()):
            leaders = {}
        without = {
            group.id: frozenset(node.rest for node in leaders.values() if node.id not in group.replicas)
            for group in table.groups
        }
        self.leaders = {slot: leaders[group].rest for slot, group in enumerate(table.slots) if group in leaders}
        self.without_replica = {slot: without[group] for slot, group in enumerate(table.slots) if without.get(group)}
