"""Chooses which slots (hash classes of keys) move to which Raft group.

The first goal is that all groups have equally many slots. The second is to balance the request load.
"""

from collections.abc import Sequence
from typing import Final

from dkv.placement.reports import ClusterReport
from dkv.placement.table import Move, Table
from dkv.slots import SLOTS

MOVE_KEYS_MAX: Final = 20_000
"""The approximate maximum number of keys in one move of slots, which keeps a move to a second or two.

Moves are kept short because prefix deletions have to wait for them.
"""
HOT_RATE_MIN: Final = 200.0
"""Load is not balanced while the cluster serves fewer requests per second than this. No node is overloaded then, and
the differences are mostly chance.
"""
HOT_EXCESS: Final = 1.2
"""A node counts as overloaded (*hot*) if its load is at least this many times the mean load.

A node's load is the request rate of the Raft groups that it leads.
"""
HOT_GAIN_MIN: Final = 0.05
"""The minimum fraction of an overloaded node's load that a slot move must remove.

A smaller gain is not worth pausing the requests to the moved slots.
"""
HOT_SLOTS_MAX: Final = 8
WARM_EXCESS: Final = 1.3
CHANCE_RATE: Final = 3.0
"""The margin, in requests per second, that keeps random variation from making a slot count as busy (*warm*).

A slot is a hash class of keys. It is warm if its load is at least ``WARM_EXCESS * mean + CHANCE_RATE``, and only warm
slots are moved to balance load. This matters for a node that leads one group more than the others, and so always counts
as overloaded. Without the threshold, its slots would be swapped endlessly for others whose load differs only by chance.
"""


def move_of(table: Table, picture: ClusterReport, slots: Sequence[int], target: int, reason: str) -> Move:
    """Build a move of some of ``slots`` (hash classes of keys) to the Raft group ``target``.

    The first slot is always included. Further slots are added if they belong to the same source group, as long as the
    move stays within ``MOVE_KEYS_MAX`` keys.
    """
    source = table.slots[slots[0]]
    keys = picture.groups[source].keys if source in picture.groups else 0
    count = max(1, MOVE_KEYS_MAX * table.slots.count(source) // max(1, keys))
    together = [slot for slot in slots if table.slots[slot] == source][:count]
    return Move(max(table.epochs) + 1, tuple(sorted(together)), source, target, reason)


def even(table: Table, picture: ClusterReport) -> Move | None:
    """Return a move that balances the number of slots per Raft group, or None if every group has its share.

    The move goes from the group with the largest surplus to the group with the largest deficit. It moves no more slots
    than either that surplus or that deficit.
    """
    groups = sorted(table.sharing(picture.size), key=lambda group: (-table.slots.count(group), group))
    share, extra = divmod(SLOTS, len(groups))
    surplus = {group: table.slots.count(group) - share - (place < extra) for place, group in enumerate(groups)}
    surplus |= {group: table.slots.count(group) for group in sorted(table.groups) if group not in surplus}
    source = max(surplus, key=surplus.__getitem__)
    target = min(surplus, key=surplus.__getitem__)
    if not surplus[source]:
        return None
    # Move the least loaded slots first. Those that arrived most recently come last, because moving them would undo a
    # move made for load or by an operator.
    owned = table.slots_of(source)
    last = max(table.epochs[slot] for slot in owned)
    owned.sort(key=lambda slot: (table.epochs[slot] == last, picture.load[slot], table.epochs[slot], -slot))
    return move_of(table, picture, owned[: min(surplus[source], -surplus[target])], target, "slots are evened out")


def cool(table: Table, picture: ClusterReport) -> Move | None:
    """Return a move of busy slots from a group led by an overloaded node to a group led by the least loaded node.

    Returns None if no such move is worthwhile. ``even`` later moves lightly used slots the other way, to restore equal
    slot counts.
    """
    load = picture.load
    leaders = {group: picture.groups[group].leader for group in table.sharing(picture.size)}
    if sum(load) < HOT_RATE_MIN or not leaders.keys() >= set(table.slots):
        return None
    led = dict.fromkeys(leaders.values(), 0.0)
    for rate, group in zip(load, table.slots, strict=True):
        led[leaders[group]] += rate
    rates = {group: led[leader] for group, leader in leaders.items()}
    mean = sum(load) / len(led)
    target = min(rates, key=rates.__getitem__)
    coldest = sorted(load[slot] for slot in table.slots_of(target))[:HOT_SLOTS_MAX]
    least = WARM_EXCESS * sum(load) / SLOTS + CHANCE_RATE
    for source in sorted(rates, key=rates.__getitem__, reverse=True):
        if rates[source] < HOT_EXCESS * mean:
            break
        chosen: list[int] = []
        gap = rates[source] - rates[target]
        moved = 0.0
        gain = 0.0
        for slot in sorted(table.slots_of(source), key=load.__getitem__, reverse=True):
            more = load[slot] - coldest[len(chosen)] if len(chosen) < len(coldest) and load[slot] >= least else 0
            after = min(moved + more, gap - moved - more)  # Beyond half the gap the target becomes the busier one.
            if after > gain and (after == moved + more or after >= HOT_GAIN_MIN * rates[source]):
                chosen.append(slot)
                moved = moved + more
                gain = after
        if gain >= HOT_GAIN_MIN * rates[source]:
            reason = f"the leader of group {source} has {rates[source] / mean:.1f} times the mean load"
            return move_of(table, picture, chosen, target, reason)
    return None
