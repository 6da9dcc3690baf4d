"""The placement table of a sharded cluster, which maps slots (hash classes of keys) to groups, and groups to nodes.

It is stored under one of dkv's own keys in the home group (group 1). The balancer writes it, and every node routes by
it.
"""

from collections.abc import Sequence
from typing import Final, Literal

import msgspec

from dkv.slots import HOME, SLOTS

KEY: Final = "\0shard/table"
AUTO: Final = 0
PER_NODE: Final = "per-node"
"""The value of the ``groups`` setting that requests one Raft group per node.

dkv versions before 0.7 cannot read a placement table with this value.
"""
Groups = int | Literal["per-node"]
GROUPS_MAX: Final = 64
"""The maximum number of Raft groups in a cluster.

Each group adds its own heartbeats, change history and idempotency table. Each should also own several slots (hash
classes of keys), of which there is a fixed number.
"""
REPLICAS: Final = 5
REPLICAS_MAX: Final = 9
"""The maximum number of replicas per Raft group. More voters would only slow a group down.

``REPLICAS`` above is the default number.
"""


class Settings(msgspec.Struct, frozen=True):
    """The operator's sharding settings.

    If ``balance`` is false, lost replicas are still replaced, but nothing is moved just to balance the nodes.
    """

    groups: Groups = 1
    replicas: int = REPLICAS
    balance: bool = True

    def groups_for(self, nodes: int) -> int:
        if self.groups == PER_NODE:
            return min(max(nodes, 1), GROUPS_MAX)
        return self.groups or (6 if nodes <= 6 else 12)


class Placement(msgspec.Struct, frozen=True):
    """The nodes that hold one Raft group, given as node identities.

    - ``founders``: the group's initial voters. Every replica's log starts with this configuration.
    - ``replicas``: the nodes that should be voters.
    - ``adding``: those ``replicas`` that are still being added.
    - ``removing``: the nodes that are being removed. They keep their replica open until they are no longer voters.
    - ``version``: the version of the placement table that last changed these nodes or ordered a leadership transfer.
    - ``leader``: the node that was last seen leading.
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
    """A move of slots (hash classes of keys) from one Raft group to another.

    ``epoch`` is the move's serial number in the cluster. The move stays in the placement table until the source group
    has deleted the moved rows.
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
    """The placement table: which Raft group owns each slot (hash class of keys), and which nodes hold each group.

    Version 0 means that the cluster is not sharded. ``slots`` holds the group of each slot. ``epochs`` holds, for each
    slot, the serial number of the move that brought it to that group.

    ``settled_for`` is empty while the planner has work to do. When the planner has finished, it stores the cluster's
    current members there.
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
        """Return the Raft groups among which the slots (hash classes of keys) should be divided, given the node count.

        This is normally all groups. But if a cluster with one group per node shrinks, it has surplus groups, because
        groups cannot be merged. Those groups remain, but get no slots.
        """
        count = self.settings.groups_for(nodes) if self.settings.groups == PER_NODE else len(self.groups)
        return sorted(self.groups)[:count]

    def owners(self) -> list[int]:
        """Return the Raft groups that own slots (hash classes of keys), plus the source and target of a running slot
        move.
        """
        return sorted({*self.slots, *(() if self.move is None else (self.move.source, self.move.target))})


def unsharded(voters: Sequence[str], leader: str | None) -> Table:
    members = tuple(sorted(voters))
    return Table({HOME: Placement((), members, leader=leader)}, settled_for=members)


def encode(table: Table) -> str:
    return msgspec.json.encode(table).decode()


def decode(value: str | bytes) -> Table:
    return msgspec.json.decode(value, type=Table)
