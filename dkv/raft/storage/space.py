"""Decides from the disk's free space which writes are accepted: all, only deletes, only Raft's own, or none.

Deletes do not free space at once: they are entries of the log, and the space is freed by the next checkpoint. So the
last free space of a disk, its *reserve*, is kept for deletes. The last quarter of the reserve is kept for terms, votes
and membership changes.
"""

from enum import IntEnum
from typing import Final, Protocol

from dkv.errors import NoSpace
from dkv.runtime.clock import Clock

CHECK_S = 0.25
CHECK_BYTES: Final = 512 * 1024
"""The disk's free space is measured again after this many bytes have been appended, or after ``CHECK_S``.

It is not measured for every append, because that costs a system call. A time limit alone is not enough, because a fast
writer can fill the reserved space of a small disk within a quarter of a second.
"""


class Room(IntEnum):
    """Which writes the disk still has space for. Each level includes those below it."""

    NONE = 0
    """A commit found the disk full. This node neither sends messages nor answers until space is freed."""
    UPKEEP = 1
    """The only writes accepted are Raft's own entries, terms and votes, and changes to the list of members."""
    DELETES = 2
    ALL = 3


SHARES: Final = ((Room.ALL, 1.0), (Room.DELETES, 0.25))
"""For each ``Room`` level, the free space that it requires, as a fraction of the disk's reserve.

Below the full reserve only deletes are accepted, down to a quarter of the reserve. In that range the log saves space
(``Disk.be_sparing``), and a delete takes the size of its key plus about 100 bytes. So thousands of deletes fit, even if
the reserve is only 600 KB (on a disk of 12 MB).
"""

COPIES = 3
"""An append takes at most this many times its size on disk.

The factor allows for a copy in the write-ahead log, a copy in the log, and the rounding up to whole pages.
"""

HYSTERESIS: Final = 1.25
"""Once a kind of write is refused, it is accepted again only at this multiple of the usual free space threshold."""

REFUSALS: Final = {
    Room.NONE: "disk is full: writes are refused until there is room",
    Room.UPKEEP: "disk is all but full: writes, deletes too, are refused until there is room",
    Room.DELETES: "disk is nearly full: sets are refused until there is room, deletes still work",
}
"""The error text for each ``Room`` level that refuses writes.

A message puts "This node's" or a name such as "n1's" before the text.
"""


def room_on(free_bytes: int, reserve_bytes: int, checkpoint_bytes: int, before: Room) -> Room:
    """Return which writes ``free_bytes`` of free disk space allow. ``before`` is the previous result.

    If writing a checkpoint has failed because the disk was full, ``checkpoint_bytes`` is its size, and otherwise 0.
    Writes that set keys are refused until that checkpoint fits, because the log cannot be trimmed without it.
    """
    for room, share in SHARES:
        needed_bytes = max(reserve_bytes * share, checkpoint_bytes if room is Room.ALL else 0)
        if free_bytes >= needed_bytes * (1.0 if before >= room else HYSTERESIS):
            return room
    return Room.UPKEEP


def no_space(room: Room) -> NoSpace:
    """Return the error for a write that is refused because the disk only has space for the writes in ``room``."""
    return NoSpace(f"This node's {REFUSALS[room]}. Nothing was changed.")


class Disk(Protocol):
    """What ``Space`` needs of the node's storage."""

    reserve_bytes: int
    """Writes that set keys are refused when fewer than this many bytes of the disk are free."""

    def free_bytes(self) -> int: ...

    def be_sparing(self, sparing: bool) -> None:
        """Switch on or off the mode in which the log writes more slowly in order to take less new space."""
        ...


class Space:
    """Tracks which writes the node's disk has space for (a ``Room`` level), and refuses the others.

    The Raft ``Host`` sets the attribute ``full`` while commits fail for lack of space. It also sets
    ``checkpoint_bytes``, the size of a checkpoint that did not fit (see ``room_on``).
    """

    def __init__(self, disk: Disk, clock: Clock) -> None:
        self.full = False
        self.checkpoint_bytes = 0
        self._disk = disk
        self._clock = clock
        self._room = Room.ALL
        self._checked_at = float("-inf")
        self._unchecked_bytes = 0

    def room(self, size_bytes: int = 0) -> Room:
        """Return which kinds of write the disk has space for, allowing for an append of ``size_bytes``.

        The free space is measured again if the last measurement is out of date.
        """
        now = self._clock.now()
        self._unchecked_bytes += size_bytes
        is_old = now - self._checked_at > CHECK_S or self._unchecked_bytes > CHECK_BYTES
        room = self._measure(now, size_bytes) if is_old or (size_bytes and self._room is not Room.ALL) else self._room
        return Room.NONE if self.full else room

    def _measure(self, now: float, size_bytes: int) -> Room:
        self._checked_at = now
        self._unchecked_bytes = 0
        before = self._room
        free_bytes = self._disk.free_bytes()
        reserve_bytes = self._disk.reserve_bytes
        self._room = room_on(free_bytes, reserve_bytes, self.checkpoint_bytes, before)
        if (before is Room.ALL) != (self._room is Room.ALL):
            self._disk.be_sparing(self._room is not Room.ALL)
        # ``size_bytes`` affects only the result and not the stored level, so that one oversized append does not get
        # other writes refused.
        return room_on(free_bytes - COPIES * size_bytes, reserve_bytes, self.checkpoint_bytes, self._room)

    def fits(self, file_bytes: int) -> bool:
        """Whether a new file of ``file_bytes`` would leave enough free disk space to keep accepting every kind of
        write.
        """
        return room_on(self._disk.free_bytes() - file_bytes, self._disk.reserve_bytes, 0, self._room) is Room.ALL

    def check(self, size_bytes: int = 0, needs: Room = Room.ALL) -> None:
        """Raise ``NoSpace`` unless the disk has space for an append of ``size_bytes`` of the kind of write
        ``needs``.
        """
        room = self.room(size_bytes)
        if room < needs:
            raise no_space(room)
