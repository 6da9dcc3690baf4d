"""How much the disk still takes: new values, only deletes, only what keeps the cluster together, or nothing at all.

Deletes bring room back, but not at once: they are entries of the log, and what they free goes with the checkpoint
behind them. So the last of a disk is kept for them, and the last of that for terms, votes and changes of members.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final, Protocol

from dkv.errors import NoSpace
from dkv.runtime.clock import Clock

CHECK_S = 0.25
CHECK_BYTES: Final = 512 * 1024
"""How old the answer to "how much room is there?" may be, and how much may be appended on its word: asking costs a
system call, but a fast writer fills what a small disk keeps in reserve within a quarter of a second."""


class Room(IntEnum):
    """What still fits; each word includes those below it."""

    NONE = 0
    """A commit found the disk full: this node neither sends nor answers until there is room."""
    UPKEEP = 1
    """The log's own entries, terms and votes, and the members' rows."""
    DELETES = 2
    ALL = 3


SHARES: Final = ((Room.ALL, 1.0), (Room.DELETES, 0.25))
"""Of the disk's reserve, what has to be free. While the log is sparing, a delete costs its key and some 100 bytes: what
lies between the two is good for thousands of them even where the reserve is as small as 600 KB (a disk of 12 MB)."""

COPIES = 3
"""Of what is appended, on the disk at most: in the write-ahead log, in the log, and whole pages around them."""

AGAIN: Final = 1.25
"""So much more has to be free before what was refused is taken again: no flicker at the edge."""

REFUSALS: Final = {
    Room.NONE: "disk is full: writes are refused until there is room",
    Room.UPKEEP: "disk is all but full: writes, deletes too, are refused until there is room",
    Room.DELETES: "disk is nearly full: sets are refused until there is room, deletes go on",
}
"""What goes on after "this node's", or a node's name and "'s"."""


def room_on(free_bytes: int, reserve_bytes: int, checkpoint_bytes: int, before: Room) -> Room:
    """``checkpoint_bytes``: of one that found no room, so that the log cannot be shortened before it has some; else 0.
    ``before``: the last answer."""
    for room, share in SHARES:
        needed_bytes = max(reserve_bytes * share, checkpoint_bytes if room is Room.ALL else 0)
        if free_bytes >= needed_bytes * (1.0 if before >= room else AGAIN):
            return room
    return Room.UPKEEP


def no_space(room: Room) -> NoSpace:
    """What is refused, and what goes on."""
    return NoSpace(f"This node's {REFUSALS[room]}. Nothing was changed.")


class Disk(Protocol):
    reserve_bytes: int
    """The last of the disk, where sets are refused."""

    def free_bytes(self) -> int: ...

    def be_sparing(self, sparing: bool) -> None:
        """Rather write slowly than take new room."""
        ...


class Space:
    """``full`` is the turn's to set: a commit found no room at all; and ``checkpoint_bytes``: see ``room_on``."""

    def __init__(self, disk: Disk, clock: Clock) -> None:
        self.full = False
        self.checkpoint_bytes = 0
        self._disk, self._clock = disk, clock
        self._room = Room.ALL
        self._checked_at = float("-inf")
        self._unchecked_bytes = 0

    def room(self, size_bytes: int = 0) -> Room:
        """Before ``size_bytes`` are appended."""
        now = self._clock.now()
        self._unchecked_bytes += size_bytes
        is_old = now - self._checked_at > CHECK_S or self._unchecked_bytes > CHECK_BYTES
        room = self._look(now, size_bytes) if is_old or (size_bytes and self._room is not Room.ALL) else self._room
        return Room.NONE if self.full else room

    def _look(self, now: float, size_bytes: int) -> Room:
        self._checked_at, self._unchecked_bytes, before = now, 0, self._room
        free_bytes, reserve_bytes = self._disk.free_bytes(), self._disk.reserve_bytes
        self._room = room_on(free_bytes, reserve_bytes, self.checkpoint_bytes, before)
        if (before is Room.ALL) != (self._room is Room.ALL):
            self._disk.be_sparing(self._room is not Room.ALL)
        # What is too large for the rest of a disk leaves room for others.
        return room_on(free_bytes - COPIES * size_bytes, reserve_bytes, self.checkpoint_bytes, self._room)

    def fits(self, file_bytes: int) -> bool:
        """Whether sets would still be taken after a file of this size was written."""
        return room_on(self._disk.free_bytes() - file_bytes, self._disk.reserve_bytes, 0, self._room) is Room.ALL

    def check(self, size_bytes: int = 0, needs: Room = Room.ALL) -> None:
        """Raises ``NoSpace`` if there is no room for what ``needs`` so much."""
        room = self.room(size_bytes)
        if room < needs:
            raise no_space(room)
