"""The placement table of a sharded cluster, which maps slots (hash classes of keys) to groups, and groups to nodes.

It is stored under one of dkv's own keys in the home group (group 1). The balancer writes it, and every node routes by
it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal

import msgspec

from dkv.slots import HOME, SLOTS

KEY: Final = "\0shard/table"
AUTO: Final = 0
PER_NODE: Final = "per-node"
"""The setting for one group per node. Versions before 0.7 cannot read a table that has it."""
Groups = int | Literal["per-node"]
GROUPS_MAX: Final = 64
"""The most groups in a cluster. Each has its own heartbeats, history and idempotency ids, and should own several
slots.
"""
REPLICAS: Final = 5
REPLICAS_MAX: Final = 9
"""The maximum number of replicas per Raft group. More voters would only slow a group down.

``REPLICAS`` above is the default number.
"""


class Settings(msgspec.Struct, frozen=True):
    """The operator's sharding settings. With ``balance`` off, lost replicas are replaced but nothing is evened out."""

    groups: Groups = 1
    replicas: int = REPLICAS
    balance: bool = True

    def groups_for(self, nodes: int) -> int:
        if self.groups == PER_NODE:
            return min(max(nodes, 1), GROUPS_MAX)
        return self.groups or (6 if nodes <= 6 else 12)


class Placement(msgspec.Struct, frozen=True):
    """The nodes of one group, by identity.

    ``founders``: the voters with which every log of the group begins.
    ``replicas``: the nodes that are to vote. ``adding``: those of them that are still being added.
    ``removing``: the nodes that keep their replica open until they have lost their vote.
    ``version``: the version of the table that last changed these nodes or ordered a leadership transfer.
    ``leader``: the node that was last seen leading.
    """

    founders: tuple[str, ...]
    replicas: tuple[str, ...]
    adding: tuple[str, ...] = ()
    removing: tuple[str, ...] = ()
    version: int = 0
    leader: str | None = None

    @property
    def hosts(self) -> tuple[str, ...]:
        return (*self.replicas, *self.removing)

    @property
    def is_changing(self) -> bool:
        return bool(self.adding or self.removing)

    @property
    def can_lose(self) -> int:
        """How many replicas may fail without the group losing its majority.

        During a change of replicas, this is the smaller of the values before and after the change.
        """
        return (min(len(self.replicas), len(self.hosts) - len(self.adding)) - 1) // 2


class Move(msgspec.Struct, frozen=True):
    """A move of slots from one group to another. ``epoch`` numbers the cluster's moves. A move stays in the table until
    the source has dropped its rows.
    """

    epoch: int
    slots: tuple[int, ...]
    source: int
    target: int
    reason: str


class Decision(msgspec.Struct, frozen=True):
    """A record of a planner decision, for operators. ``reason`` is worded so that it can follow the word "because"."""

    at_ms: int
    decision: str
    reason: str


class Table(msgspec.Struct, frozen=True):
    """The placement table: which Raft group owns each slot, and which nodes hold each group.

    Version 0 means that the cluster is not sharded. ``slots`` holds the group of each slot. ``epochs`` holds, for each
    slot, the number of the move that brought it to its group. ``settled_for`` lists the cluster's members at the time
    when the planner found nothing left to do. It is empty while the planner has work.
    """

    groups: dict[int, Placement]
    settings: Settings = Settings()
    version: int = 0
    slots: tuple[int, ...] = (HOME,) * SLOTS
    epochs: tuple[int, ...] = (0,) * SLOTS
    move: Move | None = None
    settled_for: tuple[str, ...] = ()
    decisions: tuple[Decision, ...] = ()

    def slots_of(self, group: int) -> list[int]:
        return [slot for slot, owner in enumerate(self.slots) if owner == group]

    def sharing(self, nodes: int) -> list[int]:
        """Return the groups that are to share the slots.

        Groups cannot be merged. So if a cluster with one group per node shrinks, the surplus groups remain, but get no
        slots.
        """
        count = self.settings.groups_for(nodes) if self.settings.groups == PER_NODE else len(self.groups)
        return sorted(self.groups)[:count]

    def owners(self) -> list[int]:
        """Return the groups that have slots, and the two groups of the current move."""
        return sorted({*self.slots, *(() if self.move is None else (self.move.source, self.move.target))})


def unsharded(voters: Sequence[str], leader: str | None) -> Table:
    members = tuple(sorted(voters))
    return Table({HOME: Placement((), members, leader=leader)}, settled_for=members)


def encode(table: Table) -> str:
    return msgspec.json.encode(table).decode()


def decode(value: str | bytes) -> Table:
    return msgspec.json.decode(value, type=Table)
