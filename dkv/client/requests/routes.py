"""A client's copy of a sharded cluster's routing table (``/v1/shards``), and when to fetch it again. Does no I/O.

Each key belongs to a hash *slot*, and each slot to a Raft group. For each slot, the copy says which node leads its
group, and which nodes have no replica of that group.

The copy is only an optimisation. Nodes check for themselves which group owns a slot, so an outdated copy costs a
redirect, and never causes a wrong answer.
"""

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
        """The address of the leader for each hash slot.

        This is stored per slot rather than per Raft group, so that a redirect can update it. A redirect does not say
        whether the slot has moved to another group, or its group has a new leader.
        """
        self.without_replica: dict[int, frozenset[str]] = {}
        self.changes = 0
        """The number of leader changes that the client has noticed by fetching a new routing table."""
        self._groups: list[int] = []
        self._named: dict[int, _Leader] = {}
        self._version = 0
        self._is_stale = False
        self._source: str | None = None
        self._asked_at = -math.inf

    def group_of(self, slot: int | None) -> int:
        """Return the Raft group that owns the hash slot ``slot``, or 0 if the routing table has not been fetched yet.

        ``slot`` is None in a cluster that is not sharded. The result is then its only group.
        """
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
        """Record that ``node`` did not serve a request for ``slot``, so the routing table must be out of date.

        The table is then fetched again, even if the cluster still reports the same version for it.
        """
        self._is_stale = True
        if self.leaders.get(slot) == node:
            del self.leaders[slot]

    def take_source(self, now: float) -> str | None:
        """Return the node from which to fetch a new routing table, or None if no fetch is due.

        The caller must then do the fetch, because later callers get None.
        """
        if self._source is None or now < self._asked_at + RENEW_S:
            return None
        source = self._source
        self._source = None
        self._asked_at = now
        return source

    def adopt(self, body: bytes, known: Collection[str]) -> None:
        """Replace the routing table with the one in a reply to ``GET /v1/shards``. An invalid ``body`` is ignored.

        ``known`` has the addresses that the client uses. If no leader in the table has one of them, the client must be
        behind a load balancer or a forwarded port. It then ignores the table's addresses, since it may be unable to
        reach them.
        """
        try:
            table = msgspec.json.decode(body, type=_Table)
        except msgspec.DecodeError, UnicodeDecodeError:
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
