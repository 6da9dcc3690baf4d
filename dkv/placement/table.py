"""The table of a sharded cluster maps slots to groups, and groups to nodes. It is one system row of home, which the
balancer writes and every node routes by.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal

import msgspec

from dkv.slots import HOME, SLOTS

KEY: Final = "\0shard/table"
AUTO: Final = 0
PER_NODE: Final = "per-node"
"""Versions before 0.7 cannot read a table with this setting."""
Groups = int | Literal["per-node"]
GROUPS_MAX: Final = 64
"""Each group has heartbeats, a history and answered ids of its own, and should own several slots."""
REPLICAS: Final = 5
REPLICAS_MAX: Final = 9
"""More voters than these only slow a group down."""


class Settings(msgspec.Struct, frozen=True):
    """What an operator has asked for. Without ``balance`` only what is lost is replaced."""

    groups: Groups = 1
    replicas: int = REPLICAS
    balance: bool = True

    def groups_for(self, nodes: int) -> int:
        if self.groups == PER_NODE:
            return min(max(nodes, 1), GROUPS_MAX)
        return self.groups or (6 if nodes <= 6 else 12)


class Placement(msgspec.Struct, frozen=True):
    """One group's nodes, by identity. Every log of the group begins with the ``founders`` as its voters. ``replicas``
    are to vote, ``adding`` among them; ``removing`` keep their replica open until they have lost their vote.
    ``version``: of the table that last changed these. ``leader``: who was last seen leading."""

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
        """While its voters change, the worse of before and after."""
        return (min(len(self.replicas), len(self.hosts) - len(self.adding)) - 1) // 2


class Move(msgspec.Struct, frozen=True):
    """It stays in the table until the source has dropped its rows."""

    epoch: int
    slots: tuple[int, ...]
    source: int
    target: int
    reason: str


class Decision(msgspec.Struct, frozen=True):
    """For people. ``reason`` goes on after "because"."""

    at_ms: int
    decision: str
    reason: str


class Table(msgspec.Struct, frozen=True):
    """``epochs``: of the move that brought each slot to its group. ``settled_for``: the members for whom nothing is
    left to do. Version 0 stands for a cluster that is not sharded."""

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
        """The groups that are to share the slots. Groups cannot be merged, so with a group for each node those of nodes
        that have gone stay, and are empty."""
        count = self.settings.groups_for(nodes) if self.settings.groups == PER_NODE else len(self.groups)
        return sorted(self.groups)[:count]

    def owners(self) -> list[int]:
        """The groups that have slots, or may have by now."""
        return sorted({*self.slots, *(() if self.move is None else (self.move.source, self.move.target))})


def unsharded(voters: Sequence[str], leader: str | None) -> Table:
    members = tuple(sorted(voters))
    return Table({HOME: Placement((), members, leader=leader)}, settled_for=members)


def encode(table: Table) -> str:
    return msgspec.json.encode(table).decode()


def decode(value: str | bytes) -> Table:
    return msgspec.json.decode(value, type=Table)
