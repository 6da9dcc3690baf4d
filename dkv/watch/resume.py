"""Finds where a watch must start in order to continue a scan that was not a consistent snapshot of all Raft groups.

Such a scan has either skipped the groups that could not contain its keys, or read each group at a different moment
(``level=none``). This module decides where the watch begins in the skipped groups, and whether the states that the scan
saw are consistent with each other.

It does so from the *barriers* that the groups' histories have recorded since the scan. A barrier is a move of slots
(hash classes of keys) between two groups, or a deletion of a prefix. Both kinds are numbered, and a move's number is
called its *epoch*.

``ShardedFeed`` is the caller. This module does no I/O.
"""

from collections.abc import Collection, Mapping

import msgspec

from dkv.kv.barriers import Arrived, Left
from dkv.kv.history import Place
from dkv.kv.sharded.entries import Ownership, Phase
from dkv.watch.merge import Offsets, Track, groups_of, next_deletion


class Onset(msgspec.Struct, frozen=True, array_like=True):
    """A possible starting point, ``place``, for a watch in one Raft group's history.

    ``deletion`` is the sequence number of the next deletion of a prefix after ``place``, and ``groups`` lists the
    groups that this deletion affects. If there is no such deletion yet, ``deletion`` is the lowest number that the next
    one can have, and ``groups`` is empty.
    """

    place: tuple[int, int]
    deletion: int
    groups: list[int]


class Outline(msgspec.Struct, frozen=True, array_like=True):
    """A summary of one Raft group's slot moves and prefix deletions, from ``onset`` up to its current ``revision``.

    ``moves`` has an item for each move of slots into or out of the group. The key is the move's number. The value is a
    pair: the other group involved, and the position (``Onset``) right before the move. ``epoch`` is the number of the
    last move in this group's history.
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
    """Return the cursor from which a watch continues a scan that has read only the Raft groups in ``read``.

    The cursor has a position for every group. In an unscanned group, the watch begins right before the group's first
    move of slots to or from a group that the watch is already reading at that time. If there is no such move, it begins
    at the end of the group's history.

    Returns None if a history has dropped a move, or if the scan saw a move or a prefix deletion in one group but not in
    another, which can happen with ``level=none``. The watch then fails with 410 ``COMPACTED``.

    ``outlines`` summarises the moves and deletions of every group. A scanned group's outline starts at the scan's
    position, and any other at the start of the group's history. The unscanned groups' outlines must be made first, so
    that every move into those groups also appears in the scanned groups' outlines.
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
