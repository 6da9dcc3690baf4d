"""Finds the cursor from which a watch continues a scan that was not a consistent snapshot of all Raft groups.

Such a scan has either skipped the groups that had none of its slots, or read each group at a different moment
(``level=none``). The groups' histories record *barriers*: moves of slots between groups, each numbered by an *epoch*,
and deletions of prefixes, which are numbered too. The barriers after the scan show where the watch must begin in the
skipped groups, and whether the states that the scan saw are consistent with each other.

``ShardedFeed`` is the caller. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgspec

from dkv.kv.barriers import Arrived, Left
from dkv.kv.history import Place
from dkv.kv.sharded.entries import Ownership, Phase
from dkv.watch.merge import Offsets, Track, groups_of, next_deletion


class Onset(msgspec.Struct, frozen=True, array_like=True):
    """A possible starting point for a watch in one group's history.

    ``deletion`` is the number of the first deletion of a prefix after ``place``, and ``groups`` are the groups which
    that deletion affects. If there is none yet, ``deletion`` is the lowest number that it can get, and ``groups`` is
    empty.
    """

    place: tuple[int, int]
    deletion: int
    groups: list[int]


class Outline(msgspec.Struct, frozen=True, array_like=True):
    """A summary of one group's slot moves and prefix deletions, from ``onset`` up to its current ``revision``.

    ``moves`` maps the number (*epoch*) of each move to the other group of that move, and to the ``Onset`` right before
    the move. ``epoch`` is the number of the last move that this group's history has recorded.
    """

    revision: int
    epoch: int
    onset: Onset
    moves: dict[int, tuple[int, Onset]]


def outline_of(track: Track, ownership: Ownership, place: Place) -> Outline:
    moves: dict[int, tuple[int, Onset]] = {}
    for _, before, move in track.history.moves_after(place):
        if isinstance(move, Left | Arrived):
            moves[move.epoch] = (move.target if isinstance(move, Left) else move.source, _onset(track, before))
    epoch = ownership.epoch - (ownership.phase in (Phase.LEAVING, Phase.ARRIVING))
    return Outline(track.revision, epoch, _onset(track, place), moves)


def _onset(track: Track, place: Place) -> Onset:
    number, crossing = next_deletion(track, place)
    return Onset(place, number, groups_of(crossing) if crossing else [])


def completed(read: Collection[int], outlines: Mapping[int, Outline]) -> Offsets | None:
    """Return a cursor, with a place for every group, that continues a scan of the groups in ``read``.

    Returns None if the scan saw a move or a deletion in one group and not in another, or if a history has dropped a
    move. The first case can happen with ``level=none``. In both cases the watch fails with 410 ``COMPACTED``.

    ``outlines`` has an ``Outline`` for every group. For a scanned group it starts at the scan's place, and for any
    other at the start of the group's history. The outlines of the unscanned groups must have been made first, so that
    every move into those groups also shows in the outlines of the scanned groups.

    In an unscanned group, the watch begins right before the group's first move to or from a group that the watch covers
    by then. If there is no such move, it begins at the end of the group's history.
    """
    onsets = {group: outlines[group].onset for group in read}
    moves = [(epoch, group, other) for group, each in outlines.items() for epoch, (other, _) in each.moves.items()]
    for epoch, group, other in sorted(moves):
        if group in onsets and other in outlines and outlines[other].epoch >= epoch:
            if epoch not in outlines[other].moves:
                return None
            onsets.setdefault(other, outlines[other].moves[epoch][1])
    seen = [
        epoch
        for epoch, _, other in moves
        if other in read and outlines[other].epoch >= epoch and epoch not in outlines[other].moves
    ]
    if any(_was_seen(onset, read, max(seen, default=0), outlines) for onset in onsets.values()):
        return None
    return tuple(
        Place(*onsets[group].place) if group in onsets else Place(outlines[group].revision)
        for group in sorted(outlines)
    )


def _was_seen(onset: Onset, read: Collection[int], seen_epoch: int, outlines: Mapping[int, Outline]) -> bool:
    """Whether the scan has already seen the effect of the next deletion of a prefix after ``onset``.

    That is so if the scan read one of the affected groups after the deletion, or read slots that moved out of such a
    group after the deletion. ``seen_epoch`` is the number of the last move that the scan is known to have seen.
    """
    for group in outlines.keys() & onset.groups:
        behind = [before for epoch, (_, before) in outlines[group].moves.items() if epoch <= seen_epoch]
        if group in read:
            behind.append(outlines[group].onset)
        if any(each.deletion > onset.deletion for each in behind):
            return True
    return False
