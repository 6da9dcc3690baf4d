"""Finds the offsets from which a watch resumes after a scan that was not a snapshot of all groups. Pure.

Such a scan has left out the groups that had none of its slots, or has read each group at an arbitrary moment
(``level=none``). The barriers that came after the scan show where the watch must begin in the other groups, and whether
the states that the scan saw fit together. The sharded feed is the caller.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgspec

from dkv.kv.barriers import Arrived, Left
from dkv.kv.history import Place
from dkv.kv.sharded.entries import Ownership, Phase
from dkv.watch.merge import Offsets, Track, groups_of, next_deletion


class Onset(msgspec.Struct, frozen=True, array_like=True):
    """A place from which a group may be read.

    ``deletion`` is the number of the next deletion of a prefix after that place, and ``groups`` are its groups.
    """

    place: tuple[int, int]
    deletion: int
    groups: list[int]


class Outline(msgspec.Struct, frozen=True, array_like=True):
    """A summary of a group's barriers from ``onset`` up to its current ``revision``.

    ``moves`` gives for each move's epoch the other group, and the onset right before the move. ``epoch`` is that of the
    last move whose barrier the group has reached.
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
    """Return offsets for all groups that continue a scan of the groups ``read``.

    Returns None if the scan saw a move or a deletion in one group and not in another, or if a history has dropped a
    move.

    ``outlines`` cover all groups: from the scan's place for a group that was read, else from the group's start. The
    latter must have been made first, so that no slot has reached those groups by a move which the former do not show.
    An unread group begins before its first move with a group that is followed by then, or else at its end.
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
    """Whether the scan saw the deletion that lies ahead: in one of its groups, or in slots that have left one since."""
    for group in outlines.keys() & onset.groups:
        behind = [before for epoch, (_, before) in outlines[group].moves.items() if epoch <= seen_epoch]
        if group in read:
            behind.append(outlines[group].onset)
        if any(each.deletion > onset.deletion for each in behind):
            return True
    return False
