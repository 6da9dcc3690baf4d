"""What documents of ``/v1/shards`` say about evenness and about what has moved. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from dkv.slots import HOME

Table = Mapping[str, Any]


def _replicas(table: Table) -> set[tuple[int, str]]:
    """Without the home group, which is at every node."""
    return {(group["id"], name) for group in table["groups"] if group["id"] != HOME for name in group["replicas"]}


def _leaderships(table: Table) -> set[tuple[int, str]]:
    return {(group["id"], group["leader"]["id"]) for group in table["groups"]}


def unevenness(table: Table, nodes: Sequence[str]) -> dict[str, int]:
    """Most minus fewest: of slots in a group, and of replicas and leaderships at a node."""

    def at_nodes(pairs: Iterable[tuple[int, str]]) -> list[int]:
        counts = Counter(name for _, name in pairs)
        return [counts[name] for name in nodes]

    counts = {
        "slots": [group["slots"] for group in table["groups"]],
        "replicas": at_nodes(_replicas(table)),
        "leaderships": at_nodes(_leaderships(table)),
    }
    return {what: max(each) - min(each) for what, each in counts.items()}


def moved_slots(before: Table, after: Table) -> list[int]:
    """By their epochs, so that a slot counts even if it came back."""
    return [slot for slot, epoch in enumerate(before["epochs"]) if after["epochs"][slot] != epoch]


def moves(before: Table, after: Table, newcomer: str) -> dict[str, int]:
    """How many replicas and leaderships the newcomer has taken, and how much else has moved."""
    replicas = [name for _, name in _replicas(after) - _replicas(before)]
    leaderships = [name for _, name in _leaderships(after) - _leaderships(before)]
    others = sum(name != newcomer for name in replicas + leaderships) + len(moved_slots(before, after))
    return {"replicas": replicas.count(newcomer), "leaderships": leaderships.count(newcomer), "others": others}
