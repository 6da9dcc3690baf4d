"""Which slots should go to which group: equal numbers first, then equal load."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from dkv.shard.picture import Picture
from dkv.shard.table import Move, Table
from dkv.slots import SLOTS

MOVE_KEYS_MAX: Final = 20_000
"""About so many keys move together, in a second or two. Deletions of prefixes wait for the end of a move."""
HOT_RATE_MIN: Final = 200.0
"""Requests a second, of the whole cluster. Below that no group suffers, and chance alone makes the load uneven."""
HOT_EXCESS: Final = 1.2
"""A group is hot from this multiple of the mean on."""
HOT_GAIN_MIN: Final = 0.05
"""The share of its load that a hot group must get rid of, or the move is not worth its pause."""
HOT_SLOTS_MAX: Final = 8


def move_of(table: Table, picture: Picture, slots: Sequence[int], target: int, reason: str) -> Move:
    """The next move: the first of ``slots``, and as many more of the same group as go together."""
    source = table.slots[slots[0]]
    keys = picture.groups[source].keys if source in picture.groups else 0
    count = max(1, MOVE_KEYS_MAX * table.slots.count(source) // max(1, keys))
    together = [slot for slot in slots if table.slots[slot] == source][:count]
    return Move(max(table.epochs) + 1, tuple(sorted(together)), source, target, reason)


def even(table: Table, picture: Picture) -> Move | None:
    """From the fullest group to the emptiest, no more than makes one of them right."""
    groups = sorted(table.groups, key=lambda group: (-table.slots.count(group), group))
    share, extra = divmod(SLOTS, len(groups))
    surplus = {group: table.slots.count(group) - share - (place < extra) for place, group in enumerate(groups)}
    source, target = max(groups, key=surplus.__getitem__), min(groups, key=surplus.__getitem__)
    if not surplus[source]:
        return None
    # The coldest go, and never those that have just come: that would undo a move for load, or one by hand.
    owned = table.slots_of(source)
    last = max(table.epochs[slot] for slot in owned)
    owned.sort(key=lambda slot: (table.epochs[slot] == last, picture.load[slot], table.epochs[slot], -slot))
    return move_of(table, picture, owned[: min(surplus[source], -surplus[target])], target, "slots are evened out")


def cool(table: Table, picture: Picture) -> Move | None:
    """Warm slots of a hot group go to the coldest one; ``even`` then gives cold ones back."""
    load = picture.load
    rates = {group: sum(load[slot] for slot in table.slots_of(group)) for group in sorted(table.groups)}
    if sum(load) < HOT_RATE_MIN:
        return None
    mean, target = sum(load) / len(rates), min(rates, key=rates.__getitem__)
    coldest = sorted(load[slot] for slot in table.slots_of(target))[:HOT_SLOTS_MAX]
    for source in sorted(rates, key=rates.__getitem__, reverse=True):
        if rates[source] < HOT_EXCESS * mean:
            break
        chosen: list[int] = []
        gain = 0.0
        for slot in sorted(table.slots_of(source), key=load.__getitem__, reverse=True):
            more = load[slot] - coldest[len(chosen)] if len(chosen) < len(coldest) else 0
            if more > 0 and gain + more <= (rates[source] - rates[target]) / 2:
                chosen.append(slot)
                gain += more
        if gain >= HOT_GAIN_MIN * rates[source]:
            return move_of(
                table, picture, chosen, target, f"group {source} has {rates[source] / mean:.1f} times the mean load"
            )
    return None
