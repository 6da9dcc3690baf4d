"""``Unflushed`` is the undo log of a disk: it decides what a flush makes durable, and what a power loss takes back.

It does no I/O. The disk makes each change at once, and records here how to undo it. A *change of names* is a creation,
removal or rename. The rules are those that all of Linux's usual file systems keep:

- A flush of a file makes its contents and its path durable.
- A flush of a folder makes the names in it durable, and its path, but not the contents of its files.
- A change of names is atomic. When it becomes durable, so do the earlier ones that it depends on, such as the creation
  of its folder.
- A sector is written whole or not at all.
- Unflushed changes may have reached the disk in part: a truncation without the write after it, or a new name without
  the file's contents (Pillai et al., OSDI 2014).

Invariant: the log is bounded. When it exceeds a bound, its oldest changes become durable, as by the kernel's writeback.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import random

SECTOR_BYTES = 512
LOG_BYTES_MAX = 64 << 20
ENTRY_BYTES = 256
"""The overhead in bytes that is counted for each entry of the undo log, towards the limit LOG_BYTES_MAX.

An entry otherwise counts only the old data that it saves. An append to a file saves none, so without this overhead the
number of appends would be unlimited. With it, even a log full of appends can be undone within a few seconds.
"""
FILES_MAX = 256
"""The limit on files with unflushed writes, because the disk keeps a descriptor open for each."""
NAMES_MAX = 1000
"""The maximum number of unflushed creations, removals and renames. It is limited because each flush scans them."""

Extent = tuple[int, bytes]
"""A piece of a file: its offset and its bytes."""


@dataclass(frozen=True, slots=True)
class Write:
    """The undo record of a write or a truncation.

    To undo the change, resize the file to ``old_size_bytes``, and write the saved pieces in ``old`` back into it.
    """

    inode: int
    old_size_bytes: int
    old: tuple[Extent, ...] = ()
    """The file's previous data that was overwritten or truncated away. Truncated sparse regions (holes) may
    be omitted.
    """
    written: range = range(0)
    """The range of offsets that were written. It is empty for a truncation."""
    at_s: float = 0.0

    @property
    def tears(self) -> range:
        """The offsets at which a power loss can cut this write short: the sector boundaries inside it."""
        return range((self.written.start // SECTOR_BYTES + 1) * SECTOR_BYTES, self.written.stop, SECTOR_BYTES)

    def rest(self, tear: int) -> Write:
        """Return the part of this write from the offset ``tear`` on, as if it had been a separate write."""
        assert tear in self.tears, f"a write cannot tear at {tear}, which is not a sector boundary within it"
        old = tuple((max(at, tear), data[max(0, tear - at) :]) for at, data in self.old if at + len(data) > tear)
        return Write(self.inode, max(self.old_size_bytes, tear), old, range(tear, self.written.stop))


@dataclass(frozen=True, slots=True)
class NameChange:
    """A creation (``old`` is None), a removal (``new`` is None) or a rename. Paths begin with a slash."""

    old: str | None
    new: str | None
    flushed_by: frozenset[int]
    """The inodes whose fsync makes this creation, removal or rename durable.

    They are the folders that it changes, and the file that gets the new name.
    """
    kept: str | None = None
    """The path at which the disk keeps the removed or replaced file, until this change is durable."""
    is_exchange: bool = False
    """Whether ``old`` and ``new`` have swapped their files, so that both are new names."""
    at_s: float = 0.0

    @property
    def paths(self) -> list[str]:
        return [path for path in (self.old, self.new) if path is not None]

    def gives(self, paths: set[str]) -> bool:
        """Whether this creation, rename or exchange puts a file at one of ``paths``."""
        return self.new in paths or (self.is_exchange and self.old in paths)


@dataclass(frozen=True, slots=True)
class Durable:
    """The files and the name changes (creations, removals, renames) that have just become durable.

    The disk can release the data that it kept to undo them.
    """

    files: Sequence[int] = ()
    names: Sequence[NameChange] = ()


@dataclass(frozen=True, slots=True)
class Lost:
    """The changes that a power loss discards, in the order in which to undo them."""

    writes: Sequence[Write]
    names: Sequence[NameChange]
    torn: int
    """How many files keep a part of their unflushed changes."""
    kept_names: Sequence[NameChange] = ()
    """The unflushed creations, removals and renames that survive the power loss."""


@dataclass
class Unflushed:
    """The undo log of a simulated disk: the changes that are not durable yet.

    Its size limits are fields, so that tests can lower them.
    """

    bytes_max: int = LOG_BYTES_MAX
    files_max: int = FILES_MAX
    names_max: int = NAMES_MAX
    _writes: dict[int, list[Write]] = field(default_factory=dict)
    """The unflushed writes of each file, by inode. The files are ordered by their oldest unflushed write,
    oldest first.
    """
    _names: list[NameChange] = field(default_factory=list)
    _size_bytes: int = 0

    def wrote(self, write: Write) -> Durable:
        self._writes.setdefault(write.inode, []).append(write)
        self._size_bytes += _cost_bytes(write)
        files: list[int] = []
        while self._size_bytes > self.bytes_max or len(self._writes) > self.files_max:
            files += self.write_back(next(iter(self._writes))).files
        return Durable(files)

    def named(self, change: NameChange) -> Durable:
        self._names.append(change)
        return Durable(names=[self._names.pop(0)] if len(self._names) > self.names_max else [])

    def flush(self, inode: int, path: str = "") -> Durable:
        """Record an ``fsync`` or ``fdatasync`` of the file or folder now at ``path``. Return what became durable."""
        above = set(_folders_of(path))
        names = self._take_names(lambda change: inode in change.flushed_by or change.gives(above))
        return Durable(self.write_back(inode).files, names)

    def write_back(self, inode: int) -> Durable:
        """Make the contents of this file durable, but not its name."""
        writes = self._writes.pop(inode, [])
        self._size_bytes -= sum(map(_cost_bytes, writes))
        return Durable([inode] if writes else [])

    def age(self, until_s: float) -> Durable:
        """Make the changes from before the time ``until_s`` durable, as the kernel's writeback would."""
        files: list[int] = []
        for inode, writes in [*self._writes.items()]:
            if young := [write for write in writes if write.at_s >= until_s]:
                self._size_bytes -= sum(map(_cost_bytes, writes[: -len(young)]))
                self._writes[inode] = young
            else:
                files += self.write_back(inode).files
        return Durable(files, self._take_names(lambda change: change.at_s < until_s))

    def flush_all(self) -> Durable:
        durable = Durable([*self._writes], self._names)
        self._writes = {}
        self._names = []
        self._size_bytes = 0
        return durable

    def lose(self, tearing: random.Random | None = None) -> Lost:
        """Simulate a power loss: empty the undo log, and return the changes that the disk must undo.

        If the random generator ``tearing`` is given, some changes survive. Where possible, a file then keeps its
        changes up to a random point, either in the middle of a write or just after a truncation. A random number of the
        oldest creations, removals and renames survive too.
        """
        writes: list[Write] = []
        torn = 0
        for its in self._writes.values():
            places = [at for at, write in enumerate(its) if write.tears or (not write.written and at + 1 < len(its))]
            if tearing is not None and places:
                index = tearing.choice(places)
                rest = [its[index].rest(tearing.choice(its[index].tears))] if its[index].written else []
                its = [*rest, *its[index + 1 :]]
                torn += 1
            writes += reversed(its)
        names = self.flush_all().names
        kept = tearing.randint(0, len(names)) if tearing is not None else 0
        return Lost(writes, names[kept:][::-1], torn, names[:kept])

    def _take_names(self, is_flushed: Callable[[NameChange], bool]) -> list[NameChange]:
        """Remove the creations, removals and renames for which ``is_flushed`` is true from the undo log, and return
        them.

        Earlier changes on which they depend, such as the creation of a parent folder, are removed and returned too. The
        remaining changes can still be undone, newest first, because changes to unrelated paths can be reordered.
        """
        if not any(map(is_flushed, self._names)):
            return []
        taken = list[NameChange]()
        left = list[NameChange]()
        paths = set[str]()
        folders = set[str]()
        for change in reversed(self._names):
            above = {folder for path in change.paths for folder in _folders_of(path)}
            is_needed = any(path in paths or path in folders for path in change.paths) or not paths.isdisjoint(above)
            if is_needed or is_flushed(change):
                taken.append(change)
                paths.update(change.paths)
                folders |= above
            else:
                left.append(change)
        self._names = left[::-1]
        return taken[::-1]


def _folders_of(path: str) -> Iterator[str]:
    while path := path.rpartition("/")[0]:
        yield path


def _cost_bytes(write: Write) -> int:
    return ENTRY_BYTES + sum(len(data) for _, data in write.old)
