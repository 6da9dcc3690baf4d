"""Merges the histories of all Raft groups into one stream for watchers, in which each key's changes are in order.

A *track* is one group's history of changes, and a *place* is a position in it. A reader's cursor (``Offsets``) has a
place for each track. Tracks are read independently, except at *barriers* (``dkv.kv.barriers``), of which there are two
kinds:

- A move of slots (hash classes of keys) between two groups. The reader continues past the move in the target group only
  after it has read the source group up to the move.
- A deletion of a prefix. The reader passes the deletion in all affected groups at once. Watchers therefore get a single
  ``delete_prefix`` event, which is in the right order for every key.

So a stalled group delays only the changes that depend on it. A ``Crossing`` is a barrier together with its position in
one track. A cluster of one group has one track and no barriers. This module does no I/O.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple, Protocol

from dkv.kv.barriers import Arrived, Cleared, Left
from dkv.kv.history import CLEARED, Change, Crossing, History, Place, last_whole_entry, place_at
from dkv.runtime.tuples import new_tuple

Offsets = tuple[Place, ...]
"""A watch's cursor: a position in the history of group 1, one in that of group 2, and so on.

Groups that were created after the cursor are missing from the tuple, and are read from ``START``.
"""

START: Final = Place(0)


class PlacedChange(NamedTuple):
    """A change, and the cursor just after it.

    ``more`` is true if the watcher's next change comes from the same log entry.
    """

    change: Change
    cursor: Offsets
    more: bool


class Selection:
    """The keys of a watch: those that begin with ``prefix``, or only that key itself if ``is_exact``."""

    __slots__ = ("is_exact", "prefix")

    def __init__(self, prefix: str, is_exact: bool) -> None:
        self.prefix = prefix
        self.is_exact = is_exact


class Track(Protocol):
    """This node's view of one Raft group's history of changes, up to ``revision``.

    Each deletion of a prefix has a sequence number that is shared by all groups. ``cleared`` is the number of the last
    such deletion in this history.
    """

    @property
    def history(self) -> History: ...

    @property
    def revision(self) -> int: ...

    @property
    def cleared(self) -> int: ...


class Merge:
    """Reads the Raft groups' histories of changes (*tracks*) as one stream.

    ``published`` is the current end of the stream. It is the cursor after all changes whose order is already known, and
    no reader goes beyond it. ``jumps`` counts how often ``published`` has skipped changes, either in ``begin`` or
    because a history had already dropped them.
    """

    def __init__(self, tracks: Sequence[Track]) -> None:
        self.jumps = 0
        self.begin(tracks)

    def begin(self, tracks: Sequence[Track]) -> None:
        """Restart the stream at the current ends of ``tracks``, the Raft groups' histories.

        When a group is created later, the caller appends its history to ``self.tracks``.
        """
        self.tracks = list(tracks)
        self.published: Offsets = tuple(Place(track.revision) for track in tracks)
        self.jumps += 1

    def padded(self, cursor: Offsets) -> Offsets:
        missing = len(self.tracks) - len(cursor)
        return cursor + (START,) * missing if missing else cursor

    def reaches(self, cursor: Offsets) -> bool:
        """Whether this node still has all changes after ``cursor``, that is, none of them was dropped from a history.

        A cursor that is ahead of this node's histories also gives True.
        """
        places = self.padded(cursor)
        return all(track.history.reaches(places[at]) for at, track in enumerate(self.tracks))

    def first_kept(self, cursor: Offsets) -> Offsets:
        """Return the earliest cursor, at or after ``cursor``, from which a watch can still be served.

        All changes after the result are still kept. The result is also consistent across Raft groups: a move of slots
        or a deletion of a prefix lies either before it in all groups, or after it in all groups.
        """
        pairs = zip(self.tracks, self.padded(cursor), strict=False)
        places = [place if track.history.reaches(place) else Place(track.history.oldest) for track, place in pairs]
        before: list[Place] = []
        while places != before:
            before = list(places)
            self._skip_torn_moves(places)
            self._skip_torn_deletions(places)
        return tuple(places)

    def _skip_torn_moves(self, places: list[Place]) -> None:
        moves = [(at, each) for at, track in enumerate(self.tracks) for each in track.history.moves_after(places[at])]
        arriving = {each.barrier.epoch for _, each in moves if isinstance(each.barrier, Arrived)}
        for at, (revision, _, barrier) in moves:
            if isinstance(barrier, Left) and barrier.epoch not in arriving:
                places[at] = Place(revision)

    def _skip_torn_deletions(self, places: list[Place]) -> None:
        nexts = {at + 1: next_deletion(track, places[at])[0] for at, track in enumerate(self.tracks)}
        for at, track in enumerate(self.tracks):
            while True:
                number, crossing = next_deletion(track, places[at])
                if crossing is None or all(nexts.get(group, 0) <= number for group in groups_of(crossing)):
                    break
                places[at] = Place(crossing.revision)

    def publish(self) -> bool:
        """Advance ``published`` as far as the tracks allow, and return whether it has moved."""
        before = self.published
        places = list(self.padded(self.published))
        goes_on = True
        while goes_on:
            crossings: dict[int, Crossing] = {}
            for at, track in enumerate(self.tracks):
                history = track.history
                revision = track.revision
                if not history.reaches(places[at]):
                    places[at] = Place(history.oldest)
                    self.jumps += 1
                if (crossing := history.next_crossing(places[at], revision)) is None:
                    places[at] = Place(revision)
                else:
                    places[at] = crossing.before
                    crossings[at] = crossing
            goes_on = any(self._cross(places, at, crossing) for at, crossing in crossings.items())
        self.published = tuple([Place(last_whole_entry(place)) for place in places])
        return self.published != before

    def read(
        self, cursor: Offsets, prefix: str, count_max: int, *, is_exact: bool = False
    ) -> tuple[list[PlacedChange], Offsets]:
        """Return up to ``count_max`` changes after ``cursor``, and the cursor from which to continue.

        Only keys with ``prefix`` are selected or, with ``is_exact``, only that key itself. The cursor stays the same
        once nothing is left to read. If the cursor lies within a log entry, the rest of that entry is read first, so
        that no change of another group comes between the changes of one batch.
        """
        places = list(self.padded(cursor))
        keys = Selection(prefix, is_exact)
        groups = len(self.published)
        batch: list[PlacedChange] = []
        if groups > 1 and not self._finish_entries(places, keys, batch, count_max):
            return batch, tuple(places)
        first = hash(cursor)  # Vary the group that is read first, or a slow reader might never get to the others.
        for offset in range(groups):
            at = (first + offset) % groups
            if not self._read_track(places, at, keys, batch, count_max) or len(batch) == count_max:
                break
        return batch, tuple(places)

    def _finish_entries(self, places: list[Place], keys: Selection, batch: list[PlacedChange], count_max: int) -> bool:
        """Append to ``batch`` the remaining changes of each log entry that the cursor ``places`` has only partly read.

        Only published entries are read. Returns whether ``batch`` has room for more changes.
        """
        for at, published in enumerate(self.published):
            inside = places[at]
            if inside.count and inside.index <= published.index:
                reached = self._read_changes(places, at, inside.index, keys, batch, count_max)
                if reached != Place(inside.index) or len(batch) == count_max:
                    return False
        return True

    def _read_changes(
        self, places: list[Place], at: int, until: int, keys: Selection, batch: list[PlacedChange], count_max: int
    ) -> Place:
        """Append to ``batch`` the changes in ``self.tracks[at]``, one Raft group's history, up to the entry ``until``.

        The cursor ``places`` is advanced past the last appended change. Returns the position from which to continue
        reading, as ``History.read`` does.
        """
        history = self.tracks[at].history
        changes, reached = history.read(places[at], keys.prefix, until, count_max - len(batch))
        if not changes:
            return reached
        end = changes[-1].place
        changes = _selected(changes, keys)
        for number, change in enumerate(changes):
            entry = change.place.index
            if number + 1 < len(changes):
                more = changes[number + 1].place.index == entry
            else:
                more = reached.index == entry and _has_more(history, reached, keys)
            places[at] = change.place
            batch.append(new_tuple(PlacedChange, (change, tuple(places), more)))
        places[at] = end
        return reached

    def _read_track(
        self, places: list[Place], at: int, keys: Selection, batch: list[PlacedChange], count_max: int
    ) -> bool:
        """Append to ``batch`` the changes in ``self.tracks[at]``, one Raft group's history, up to its next barrier.

        A barrier is a move of slots or a deletion of a prefix. The cursor ``places`` is advanced, and passes the
        barrier if the other groups allow that. Returns False if the history returned only some of the changes, in which
        case ``read`` should stop.
        """
        place = places[at]
        history = self.tracks[at].history
        until = self.published[at].index
        if last_whole_entry(place) >= until:
            return True
        if (crossing := history.next_crossing(place, until)) is not None:
            until = crossing.revision
        place = self._read_changes(places, at, until, keys, batch, count_max)
        is_complete = place == place_at(until)
        if crossing is None or not is_complete:
            places[at] = place
            return is_complete
        places[at] = crossing.before
        deletion = _deletion_in(self._cross(places, at, crossing), keys.prefix)
        if deletion is not None and _selected([deletion], keys):
            batch.append(PlacedChange(deletion, tuple(places), False))
        return True

    def _cross(self, places: list[Place], at: int, crossing: Crossing) -> list[Crossing]:
        """Advance the cursor ``places`` past a move of slots or a deletion of a prefix, in all Raft groups where it
        must.

        ``crossing`` is that event's position in the history ``self.tracks[at]``. Returns the event's position in each
        history in which the cursor advanced. Returns an empty list, and changes nothing, if other groups must be read
        first.
        """
        barrier = crossing.barrier
        crossed = {at: crossing}
        if isinstance(barrier, Arrived):
            if barrier.source > len(self.tracks) or last_whole_entry(places[barrier.source - 1]) < barrier.revision:
                return []
        elif isinstance(barrier, Cleared):
            crossed = self._parts(places, barrier)
        for other, each in crossed.items():
            places[other] = Place(each.revision)
        return list(crossed.values())

    def _parts(self, places: list[Place], deletion: Cleared) -> dict[int, Crossing]:
        """Return the position of a prefix deletion in each affected Raft group's history, by index into
        ``self.tracks``.

        The result is empty unless the cursor ``places`` has reached the deletion in all these groups. A group is
        ignored if its history begins after the deletion.
        """
        if max(deletion.groups) > len(self.tracks):
            return {}
        parts: dict[int, Crossing] = {}
        for at in [group - 1 for group in deletion.groups]:
            track = self.tracks[at]
            number, crossing = next_deletion(track, places[at])
            if number > deletion.number:
                continue
            if crossing is None or number < deletion.number or places[at] != crossing.before:
                return {}
            parts[at] = crossing
        return parts

    def changed_behind(self, cursor: Offsets) -> tuple[list[str], set[str]]:
        """Return the keys and prefixes that were changed between ``cursor`` and ``published``.

        The result is a list of the changed keys and the deleted prefixes, and a set of only the deleted prefixes.
        """
        keys: list[str] = []
        cleared: set[str] = set()
        for track, after, until in zip(self.tracks, self.padded(cursor), self.published, strict=False):
            if after != until:
                keys += [key for _, key in track.history.keys_between(after.index, until.index)]
                cleared.update(track.history.cleared_between(after.index, until.index))
        keys += cleared
        return keys, cleared


def _selected(changes: list[Change], keys: Selection) -> list[Change]:
    """Filter ``changes``, which were already selected by prefix, down to those that the watch of ``keys`` gets.

    A watch of one exact key gets the changes of that key, and the deletions of prefixes that cover the key.
    """
    return [each for each in changes if keys.prefix.startswith(each.key)] if keys.is_exact else changes


def _has_more(history: History, place: Place, keys: Selection) -> bool:
    """Whether the log entry that contains ``place`` has another change of the watched ``keys`` after that position."""
    if not place.count:
        return False
    count_max = len(history) if keys.is_exact else 1
    return bool(_selected(history.read(place, keys.prefix, place.index, count_max)[0], keys))


def next_deletion(track: Track, place: Place) -> tuple[int, Crossing | None]:
    """Return the sequence number and position of the first deletion of a prefix after ``place`` in a group's history.

    If there is none yet, return the lowest number that the next deletion can have, and None.
    """
    crossing = track.history.next_deletion(place)
    if crossing is not None and crossing.revision <= track.revision and isinstance(crossing.barrier, Cleared):
        return crossing.barrier.number, crossing
    return track.cleared + 1, None


def groups_of(deletion: Crossing) -> list[int]:
    assert isinstance(deletion.barrier, Cleared), f"{deletion} is not a deletion"
    return deletion.barrier.groups


def _deletion_in(crossed: list[Crossing], prefix: str) -> Change | None:
    """Combine the Raft groups' parts of one prefix deletion, ``crossed``, into a single change for a watcher.

    Returns None if the deletion does not affect the watched ``prefix``. The change's revision is the highest revision
    of any group in which keys were deleted. The reply to the deletion reports the same revision.
    """
    for revision, _, part in sorted(crossed, key=lambda each: -each.revision):
        if isinstance(part, Cleared) and part.had_keys:
            concerns = part.prefix.startswith(prefix) or prefix.startswith(part.prefix)
            return Change(Place(revision), part.prefix, CLEARED) if concerns else None
    return None
