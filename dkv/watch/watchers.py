"""``Watchers`` knows where each watcher stands in the shared history, and decides what is written to which one next.
The watch routes drive it. Pure.

Watchers of one prefix who stand at the same place are a *cohort*: what comes next is made once, and the same bytes are
written to each. A cohort that has heard everything is idle, and found again by its prefix: a change costs one look for
each length that prefixes have, however many watch. Nobody has a queue: who does not read is left at its place, goes on
from the history when it reads again, and is sent away if the history has gone on without it.

Invariant: whoever watches gets each change of its prefix behind its place once, in its key's order, or is sent away
with the place to which it heard all. Everything is done in slices, so that neither a turn nor a write waits for
watchers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final, Protocol

from dkv.errors import DkvError
from dkv.kv.history import CHANGES_MAX
from dkv.watch.merge import Merge, Offsets, Told

SLICE_WRITES = 32
"""Writes, or looks at the history, between two passes of the event loop: half a millisecond."""

CHANGES_PER_WRITE: Final = 8
"""Made in the time that one write takes."""

CHUNK_CHANGES = 64
"""Made into one write at most; what they come to in bytes is for ``Wording`` to bound."""

BEAT_S: Final = 0.1
HEARTBEAT_S = 3.0
"""Each idle watcher hears this often that it is connected, and where it stands. A client leaves a node that has missed
three heartbeats. For 10,000 watchers they take a twentieth of a processor."""

TURNOVER: Final = 4
"""And before this part of the history has gone: its place is then still known when it comes back."""

STUCK_S: Final = 30.0
STUCK_BEATS = round(STUCK_S / BEAT_S)
"""Who has read nothing for so long is cut off."""

LOOK_BEATS = 10
"""Between two looks at those who do not read."""


class Watcher(Protocol):
    """A connection. ``cohort`` belongs to ``Watchers``."""

    cohort: Cohort | None

    def write(self, data: bytes) -> bool:
        """False: it took this, and takes no more until ``resume`` is called for it."""
        ...

    def end(self, data: bytes) -> None:
        """Its last words; it is closed once they are read."""
        ...

    def abort(self) -> None:
        """It is closed at once."""
        ...


class Wording(Protocol):
    """How things are said to a watcher."""

    def changes(self, changes: Sequence[Told]) -> tuple[bytes, int]:
        """Some of them, from the first on, and how many these are: one at least."""
        ...

    def progress(self, place: Offsets) -> bytes:
        """Everything up to ``place`` was told."""
        ...

    def behind(self, place: Offsets) -> bytes:
        """What comes behind ``place``, to which all was told, is not known here any more."""
        ...

    def farewell(self, place: Offsets | None, why: DkvError) -> bytes:
        """This node serves the watch no longer. None: the last change that was told says where to go on."""
        ...


class Cohort:
    """``place``: behind it nothing was told yet; ``until``: the place behind ``chunk``, which ``left`` wait for."""

    __slots__ = ("chunk", "ends", "is_idle", "left", "place", "prefix", "until", "watchers")

    def __init__(self, prefix: str, place: Offsets, watcher: Watcher) -> None:
        self.prefix, self.place = prefix, place
        self.watchers = {watcher}
        self.left: list[Watcher] = []
        self.chunk, self.until = b"", place
        self.ends = self.is_idle = False
        watcher.cohort = self


def _united(one: Cohort, other: Cohort) -> Cohort:
    """The larger one takes the watchers of the smaller."""
    few, cohort = sorted((one, other), key=lambda each: len(each.watchers))
    for watcher in few.watchers:
        watcher.cohort = cohort
    cohort.watchers |= few.watchers
    few.watchers, few.is_idle = set(), False
    return cohort


class Watchers:
    """``step`` is to be called, between other things, as long as it returns True, and ``beat`` every ``BEAT_S``."""

    def __init__(self, source: Merge, wording: Wording) -> None:
        self._source, self._wording = source, wording
        self._all: set[Watcher] = set()
        self._idle: dict[str, Cohort] = {}
        self._lengths: dict[int, int] = {}
        """Of the prefixes of idle cohorts → how many have it."""
        self._ready: deque[Cohort] = deque()
        self._early: dict[tuple[str, Offsets], Cohort] = {}
        """They have heard everything, and in some group more than is published here."""
        self._halted: dict[Watcher, int] = {}
        """Who does not read → since which beat."""
        self._round: list[Watcher] = []
        self._due: deque[Watcher] = deque()
        """Who is to hear a heartbeat next; and who is left of the round that it is taken from."""
        self._owed = 0.0
        """How many of them should have heard by now."""
        self._leaving: list[tuple[Watcher, DkvError]] = []
        self._heard = source.published
        self._progress: tuple[Offsets, bytes] = ((), b"")
        self._beats = self._budget = 0
        self._counted = {at: track.history.count for at, track in enumerate(source.tracks)}

    def __len__(self) -> int:
        return len(self._all)

    # Coming and going

    def add(self, watcher: Watcher, prefix: str, place: Offsets) -> None:
        """It hears everything behind ``place``, which the history reaches."""
        if not self._all:
            self._heard = self._source.published
        self._all.add(watcher)
        self._ready.append(Cohort(prefix, place, watcher))

    def remove(self, watcher: Watcher) -> None:
        """It is gone."""
        self._all.discard(watcher)
        self._halted.pop(watcher, None)
        self._part(watcher)

    def resume(self, watcher: Watcher) -> None:
        """It reads again."""
        if watcher.cohort is not None and self._halted.pop(watcher, None) is not None:
            self._ready.append(watcher.cohort)

    def _part(self, watcher: Watcher) -> None:
        """It hears no more with its cohort."""
        cohort, watcher.cohort = watcher.cohort, None
        if cohort is not None:
            cohort.watchers.discard(watcher)
            if cohort.is_idle and not cohort.watchers:
                self._rouse(cohort)
            elif not cohort.watchers and self._is_early(cohort):
                del self._early[cohort.prefix, cohort.place]

    def _is_early(self, cohort: Cohort) -> bool:
        return self._early.get((cohort.prefix, cohort.place)) is cohort

    def send_away(self, why: DkvError) -> None:
        """All who watch now are told ``why`` and their place, in slices."""
        self._leaving = [(watcher, why) for watcher in self._all if watcher.cohort is not None]

    @property
    def is_sending_away(self) -> bool:
        """Whether some of them have not been told yet."""
        return bool(self._leaving)

    # What has happened

    def follow(self) -> bool:
        """More was published. Whether somebody is to hear of it."""
        heard, self._heard = self._heard, self._source.published
        self._ready += self._early.values()
        self._early = {}
        if self._idle and not self._source.reaches(heard):  # another history: a snapshot was installed
            for cohort in list(self._idle.values()):
                self._wake(cohort, heard)
        elif self._idle:
            keys, cleared = self._source.changed_behind(heard)
            for prefix in cleared:
                for cohort in [each for each in self._idle.values() if each.prefix.startswith(prefix)]:
                    self._wake(cohort, heard)
            idle, lengths = self._idle, tuple(self._lengths)
            for key in keys:
                for length in lengths:
                    cohort_or_none = idle.get(key[:length])
                    if cohort_or_none is not None:
                        self._wake(cohort_or_none, heard)
        return bool(self._ready)

    def _wake(self, cohort: Cohort, place: Offsets) -> None:
        self._rouse(cohort)
        cohort.place = place
        self._ready.append(cohort)

    def _rouse(self, cohort: Cohort) -> None:
        """It is idle no more."""
        cohort.is_idle = False
        del self._idle[cohort.prefix]
        length = len(cohort.prefix)
        self._lengths[length] -= 1
        if not self._lengths[length]:
            del self._lengths[length]

    def _rest(self, cohort: Cohort) -> None:
        """It has heard everything."""
        other = self._idle.get(cohort.prefix)
        if other is not None:
            cohort = _united(other, cohort)
        else:
            length = len(cohort.prefix)
            self._lengths[length] = self._lengths.get(length, 0) + 1
        self._idle[cohort.prefix] = cohort
        cohort.is_idle = True

    # What is written

    def step(self) -> bool:
        """One slice. Whether there is more to do at once."""
        self._budget = SLICE_WRITES
        while self._leaving and self._budget > 0:
            watcher, why = self._leaving.pop()
            self._send_away(watcher, why)
        while self._due and self._budget > SLICE_WRITES // 2:  # or else who is far behind would silence the others
            self._remind(self._due.popleft())
        while self._ready and self._budget > 0:
            cohort = self._ready.popleft()
            if cohort.left or self._prepare(cohort):
                self._tell(cohort)
                self._ready.append(cohort)
        return bool(self._leaving or self._ready or self._due)

    def _prepare(self, cohort: Cohort) -> bool:
        """Whether there is something to tell: it is in ``chunk`` then."""
        self._budget -= 1
        if not cohort.watchers:
            return False
        if cohort.place == self._heard:
            self._rest(cohort)
            return False
        if not self._source.reaches(cohort.place):
            cohort.chunk, cohort.ends = self._wording.behind(cohort.place), True
            cohort.left = list(cohort.watchers)
            return True
        changes, cohort.until = self._source.read(cohort.place, cohort.prefix, CHUNK_CHANGES)
        if changes:
            cohort.chunk, count = self._wording.changes(changes)
            if count < len(changes):
                cohort.until = changes[count - 1].cursor
            cohort.left = list(cohort.watchers)
            self._budget -= count // CHANGES_PER_WRITE
            return True
        has_moved, cohort.place = cohort.place != cohort.until, cohort.until
        if cohort.place == self._heard:
            self._rest(cohort)
        elif not has_moved:
            other = self._early.get((cohort.prefix, cohort.place))
            self._early[cohort.prefix, cohort.place] = cohort if other is None else _united(other, cohort)
        else:
            self._ready.append(cohort)
        return False

    def _tell(self, cohort: Cohort) -> None:
        """Its chunk, to as many of those who are left as this slice has room for."""
        while cohort.left and self._budget > 0:
            watcher = cohort.left.pop()
            if watcher.cohort is cohort:  # or else it went meanwhile
                if cohort.ends:
                    self.end(watcher, cohort.chunk)
                else:
                    self._write(watcher, cohort.chunk, cohort.until)
        if not cohort.left:
            cohort.place, cohort.chunk = cohort.until, b""

    def _remind(self, watcher: Watcher) -> None:
        cohort = watcher.cohort
        if cohort is not None and (cohort.is_idle or self._is_early(cohort)):
            place = self._heard if cohort.is_idle else cohort.place
            self._write(watcher, self._progress_at(place), place)

    def _write(self, watcher: Watcher, data: bytes, until: Offsets) -> None:
        self._budget -= 1
        if not watcher.write(data) and watcher.cohort is not None:
            prefix = watcher.cohort.prefix
            self._part(watcher)
            Cohort(prefix, until, watcher)
            self._halted[watcher] = self._beats

    def end(self, watcher: Watcher, words: bytes) -> None:
        """It hears these words and no more."""
        self._budget -= 1
        self._part(watcher)
        self._halted[watcher] = self._beats  # until it has read them
        watcher.end(words)

    def _send_away(self, watcher: Watcher, why: DkvError) -> None:
        cohort = watcher.cohort
        if cohort is not None:
            self.end(watcher, self._wording.farewell(self._heard if cohort.is_idle else None, why))

    def _progress_at(self, place: Offsets) -> bytes:
        if self._progress[0] != place:
            self._progress = (place, self._wording.progress(place))
        return self._progress[1]

    # Time

    def beat(self) -> bool:
        """``BEAT_S`` have passed. Whether somebody is to hear of it."""
        self._beats += 1
        if self._beats % LOOK_BEATS == 0:
            self._look_at_halted()
        if self._due:  # there is more to say than time to say it
            return True
        self._owed = min(self._owed + len(self._all) * self._share(), len(self._all))
        while self._owed >= 1:
            self._round = self._round or list(self._all)
            watcher = self._round.pop()
            if watcher in self._all:  # Thousands who have left must not use up the turns of the rest.
                self._owed -= 1
                self._due.append(watcher)
        return bool(self._due)

    def _share(self) -> float:
        """Which part of all is to hear a heartbeat: more when much is written, for then places age sooner."""
        share = BEAT_S / HEARTBEAT_S
        for at, track in enumerate(self._source.tracks):
            history = track.history
            changes, self._counted[at] = history.count - self._counted.get(at, 0), history.count
            room = len(history) if history.is_trimmed else CHANGES_MAX
            share = max(share, changes * TURNOVER / max(room, 1))
        return share

    def _look_at_halted(self) -> None:
        for watcher, since in list(self._halted.items()):
            if self._beats - since > STUCK_BEATS:
                watcher.abort()
            elif watcher.cohort is not None and not self._source.reaches(watcher.cohort.place):
                self.end(watcher, self._wording.behind(watcher.cohort.place))
