"""Computes the keys as they were at an earlier time, by undoing their recorded changes. Does no I/O.

A change's time is taken before it commits, by the clock of the node that received it. So times need not follow the
order of the commits, and undoing just the changes after some time could give a state that never existed. Therefore each
change that is undone takes others with it:

- the later changes of its key;
- the rest of its batch, which has the same time;
- the changes that its Raft group made with it or after it, which have the same ``sequence``.

So only changes of different groups that none of this connects are left in the order of their times.

The inputs must be read in this order: a first listing of the changes, a snapshot of the keys, and a second listing. A
change that is in the first listing is in the snapshot. Any other may or may not be, so it is undone. The second listing
has the whole batch of each change that is in the snapshot.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime
from itertools import pairwise
from operator import attrgetter
from typing import Final, NamedTuple

from dkv.client.requests.changes import value_before
from dkv.client.requests.scans import Item
from dkv.protocol.changes import Change, PurgedKeys

UNSHARDED: Final = 0
"""The ``sequence`` of the changes in an unsharded cluster."""

_Place = tuple[str, int, int]
"""Identifies a change by its key, its revision and its number. A key's places sort in the order of its changes."""


class Listed(NamedTuple):
    """One listing of a prefix's history. The ``purges`` are those of its last page."""

    changes: Sequence[Change]
    purges: Sequence[PurgedKeys]


class Past(NamedTuple):
    """The ``items`` as they were just before ``moment``, which is earlier than requested if times were out of order.

    The past of the keys in ``unknown`` and under ``unknown_prefixes`` is unknown. They are in ``items`` as they are
    now. ``undone`` is the number of changes that were undone.
    """

    items: list[Item]
    unknown: list[str]
    unknown_prefixes: list[str]
    undone: int
    moment: datetime


class _Cut(NamedTuple):
    """The changes to undo, and the earliest time among them. ``revisions`` has the lowest of each sequence."""

    places: set[_Place]
    time: datetime
    revisions: defaultdict[int, float]


def state_at(
    at: datetime,
    now: datetime,
    first: Listed,
    snapshot: Iterable[Item],
    second: Listed,
    with_values: Callable[[list[Change]], list[Change]] = list,
) -> Past:
    """Return the keys as they were just before ``at``.

    The listings need no values if ``with_values`` adds them to the changes that it is given, at most one of each key.
    """
    settled = set(map(place_of, first.changes))
    by_key: dict[str, list[Change]] = defaultdict(list)
    for change in sorted(second.changes, key=place_of):
        by_key[change.key].append(change)
    cut = _cut([each for each in second.changes if each.time >= at or place_of(each) not in settled], at, by_key)
    purged = [each for each in second.purges if each not in first.purges or _is_after(each, cut)]
    purged_keys = {each.key for each in purged if not each.prefix}
    purged_prefixes = tuple(each.key for each in purged if each.prefix)
    unknown = set(purged_keys)
    items = {item.key: item for item in snapshot}
    undone = 0
    earliest = []
    for key, chain in by_key.items():
        if key in purged_keys or key.startswith(purged_prefixes):
            continue
        if _lacks_needed_change(chain, cut, settled):
            unknown.add(key)
        elif later := [each for each in chain if place_of(each) in cut.places]:
            undone += len(later)
            earliest.append(later[0])
    for change in with_values(earliest):
        items.pop(change.key, None)
        if (old := value_before(change, now)) is not None:
            items[change.key] = Item(change.key, old.value, old.revision, old.ttl)
    return Past([items[key] for key in sorted(items)], sorted(unknown), sorted(purged_prefixes), undone, cut.time)


def place_of(change: Change) -> _Place:
    return change.key, change.revision, change.number


def _cut(waiting: list[Change], at: datetime, by_key: dict[str, list[Change]]) -> _Cut:
    """Find all changes that must be undone together with those in ``waiting``."""
    following = {place_of(each): after for chain in by_key.values() for each, after in pairwise(chain)}
    by_sequence: dict[int, list[Change]] = defaultdict(list)
    by_time: dict[datetime, list[Change]] = defaultdict(list)
    for change in sorted([each for chain in by_key.values() for each in chain], key=attrgetter("revision")):
        by_sequence[change.sequence].append(change)
        by_time[change.time].append(change)
    places: set[_Place] = set()
    time = at
    revisions = defaultdict[int, float](lambda: math.inf)
    while waiting:
        change = waiting.pop()
        place = place_of(change)
        if place in places:
            continue
        places.add(place)
        time = min(time, change.time)
        revisions[change.sequence] = min(revisions[change.sequence], change.revision)
        if place in following:
            waiting.append(following[place])
        waiting += by_time.pop(change.time, [])
        sequence = by_sequence[change.sequence]
        while sequence and sequence[-1].revision >= change.revision:
            waiting.append(sequence.pop())
    return _Cut(places, time, revisions)


def _is_after(purge: PurgedKeys, cut: _Cut) -> bool:
    return purge.time is None or purge.time >= cut.time or purge.revision >= cut.revisions[UNSHARDED]


def _lacks_needed_change(chain: list[Change], cut: _Cut, settled: set[_Place]) -> bool:
    """Whether a change of this key is no longer stored, although it might have to be undone."""
    numbers = {each.number for each in chain}
    for change in chain:
        earlier = change.earlier
        if earlier is None or change.number - 1 in numbers:
            continue
        is_settled = place_of(change) in settled or (change.key, earlier.revision, change.number - 1) in settled
        if earlier.time >= cut.time or earlier.revision >= cut.revisions[change.sequence] or not is_settled:
            return True
    return False
