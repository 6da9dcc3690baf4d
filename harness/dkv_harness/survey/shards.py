"""The structs in which nodes report on sharding: the table of ``GET /v1/shards``, and the replicas in ``/status``.

Keys are hashed into 256 *slots*. The shard table assigns each slot to a Raft group, and each group to some nodes.
"""

import re
from collections.abc import Iterable
from itertools import groupby
from typing import Any

import msgspec

from dkv.slots import SLOTS
from dkv_harness.errors import UsageError

PATH = "/v1/shards"
RANGES_SHOWN_MAX = 4


class Replica(msgspec.Struct, frozen=True):
    """A node's replica of the group ``id``."""

    id: int
    role: str
    term: int = 0
    commit_index: int = 0
    applied_index: int = 0
    last_index: int = 0
    voters: tuple[str, ...] = ()
    slots: int = 0
    keys: int = 0
    prepared: int = 0
    falling_behind: tuple[str, ...] = ()
    """The followers that have been lagging for over a minute. Only a leader reports them."""


class Leader(msgspec.Struct, frozen=True):
    """The leader of a Raft group, as a node reports it."""

    id: str


class Group(msgspec.Struct, frozen=True):
    """One group of the table. ``slots`` is the number of slots that it owns."""

    id: int
    leader: Leader | None = None
    replicas: tuple[str, ...] = ()
    adding: tuple[str, ...] = ()
    removing: tuple[str, ...] = ()
    slots: int = 0


class Move(msgspec.Struct, frozen=True):
    """Slots on their way from one group to another."""

    slots: tuple[int, ...]
    source: int = msgspec.field(name="from")
    target: int = msgspec.field(name="to")
    reason: str = ""


class Decision(msgspec.Struct, frozen=True):
    """A decision of the balancer, with its time and reason."""

    at: str | float
    decision: str
    reason: str

    @property
    def sentence(self) -> str:
        return f"{self.decision}, because {self.reason}"


class Table(msgspec.Struct, frozen=True):
    """The shard table as ``node`` knows it.

    ``slots[i]`` is the group that owns slot i. ``version`` is 0 before any sharding.
    """

    version: int
    settled: bool
    node: str = ""
    balance: bool = True
    per_node: bool = False
    replicas: int = 0
    slots: tuple[int, ...] = ()
    epochs: tuple[int, ...] = ()
    groups: tuple[Group, ...] = ()
    move: Move | None = None
    decisions: tuple[Decision, ...] = ()

    def moving(self) -> list[str]:
        """Return a sentence for each move of slots or replicas that is under way."""
        sentences = []
        if move := self.move:
            because = f", because {move.reason}" if move.reason else ""
            sentences.append(f"moving {named(move.slots)} from group {move.source} to group {move.target}{because}")
        for group in self.groups:
            if group.adding:
                sentences.append(f"adding a replica of group {group.id} on {', '.join(group.adding)}")
            if group.removing:
                sentences.append(f"removing the replica of group {group.id} from {', '.join(group.removing)}")
        return sentences


def table_of(body: Any) -> Table | None:
    """Decode a table. Return None for anything else, such as the reply of a version without sharding."""
    try:
        return msgspec.convert(body, Table)
    except msgspec.ValidationError:
        return None


def newest(tables: Iterable[Table | None], leader: str | None) -> Table | None:
    """Return the shard table with the highest version, or None if there is none.

    If several have that version, prefer the one from ``leader``, the leader of group 1. That node knows why slots are
    being moved.
    """
    return max(filter(None, tables), key=lambda table: (table.version, table.node == leader), default=None)


def named(slots: Iterable[int]) -> str:
    """Format slots as ``slot 7`` or ``slots 0-3,9``, or as a count if they form more than RANGES_SHOWN_MAX ranges."""
    ordered = sorted(slots)
    runs = [[slot for _, slot in run] for _, run in groupby(enumerate(ordered), lambda pair: pair[1] - pair[0])]
    if len(runs) > RANGES_SHOWN_MAX:
        return f"{len(ordered)} slots"
    ranges = ",".join(f"{run[0]}-{run[-1]}" if run[1:] else str(run[0]) for run in runs)
    return f"slots {ranges}" if ordered[1:] else f"slot {ranges}"


def parse_slots(text: str) -> list[int]:
    """Parse ``7`` or ``0-3,9`` into a sorted list of slots. Raises UsageError."""
    slots = set[int]()
    for part in text.split(","):
        match = re.fullmatch(r"([0-9]{1,3})(?:-([0-9]{1,3}))?", part.strip())
        if match is None or not (first := int(match[1])) <= (last := int(match[2] or first)) < SLOTS:
            raise UsageError(f"{part!r} is not a slot or a range: slots are 0 to {SLOTS - 1}, written as 7 or 0-15,40")
        slots.update(range(first, last + 1))
    return sorted(slots)
