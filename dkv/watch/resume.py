"""These functions find the offsets from which a watch resumes after a scan that was no snapshot of all groups. The
sharded feed calls them. Pure.

Such a scan has left out the groups that had none of its slots, or has read each group as it happened to be
(``level=none``). The barriers that came after it tell where the others begin, and whether its states fit together.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgspec

from dkv.kv.barriers import Arrived, Left
from dkv.kv.history import Place
from dkv.kv.sharded.entries import Ownership, Phase
from dkv.watch.merge import Offsets, Track, groups_of, next_deletion


class Onset(msgspec.Struct, frozen=True, array_like=True):
    """A place from which a group may be read. The next ``deletion`` behind it has these ``groups``."""

    place: tuple[int, int]
    deletion: int
    groups: list[int]


class Outline(msgspec.Struct, frozen=True, array_like=True):
    """A group's barriers behind ``onset``, up to its ``revision``. For each epoch ``moves`` has the other group, and
    the onset right before the move. ``epoch`` is the last move that has its barrier here."""

    revision: int
    epoch: int
    onset: Onset
    moves: dict[int, tuple[int, Onset]]


def outline_of(track: Track, ownership: Ownership, place: Place) -> Outline:
    moves: dict[int, tuple[int, Onset]] = {}
    for _, before, move in track.history.moves_behind(place):
        if isinstance(move, Left | Arrived):
            moves[move.epoch] = (move.target if isinstance(move, Left) else move.source, _onset(track, before))
    epoch = ownership.epoch - (ownership.phase in (Phase.LEAVING, Phase.ARRIVING))
    return Outline(track.revision, epoch, _onset(track, place), moves)


def _onset(track: Track, place: Place) -> Onset:
    number, crossing = next_deletion(track, place)
    return Onset(place, number, groups_of(crossing) if crossing else [])


def completed(read: Collection[int], outlines: Mapping[int, Outline]) -> Offsets | None:
    """None: the scan saw a move or a deletion in one group and not in another, or a history has forgotten a move.

    ``outlines`` are of all groups: behind the place where a group was ``read``, else behind its start. The latter must
    have been made first, so that no slot has reached them by a move which the former do not show. Such a group begins
    before its first move together with a group that is followed by then, or else where it stands.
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
