"""``Disk`` implements the FUSE file operations: it applies each to a real folder, and records how to undo it.

The real folder therefore always holds what the node sees, and the testbed reads and damages the files there. Nothing is
ever flushed to the real disk. Only the undo log, ``Unflushed``, determines what counts as durable. Changes of owners,
modes and times are durable at once.

Names are passed as paths that begin with a slash, and files as descriptors. An operation that raises OSError has
changed nothing. All operations must come from the thread that serves the node, except for flushes and the testbed's own
calls.
"""

import errno
import itertools
import math
import os
import random
import shutil
import stat
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace

from dkv.notation import counted
from dkv_harness.faults.disk.unflushed import Durable, Extent, Lost, NameChange, Unflushed, Write

CHUNK_BYTES = 1 << 20
FILES_TOLD_MAX = 10
"""The maximum number of files that the report of a simulated power loss (``Loss``) lists by name.

The limit keeps the lines of faults.jsonl readable. It also keeps the FUSE server's reply within its size limit.
"""
KEEP_SIZE = 1
"""The mode FALLOC_FL_KEEP_SIZE of ``fallocate``."""

Owner = tuple[int, int]
"""The user and the group of the process that makes a file."""


@dataclass(frozen=True, slots=True)
class Faults:
    """The active faults of a simulated disk. The field names are those of dkv's fault injection port.

    Reads and removals always work.
    """

    full: bool = False
    """Whether the disk is full: every write and every creation of a file name fails with ENOSPC.

    Overwriting fails too, as on a copy-on-write file system.
    """
    io_error: bool = False
    """Writes, truncations, new names, renames and flushes fail with EIO. A flush that fails has flushed nothing."""
    fsync_delay_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Loss:
    """The report of a simulated power loss: how many writes and name changes were undone, and how many files were torn.

    A *name change* is the creation, removal or renaming of a file. A *torn* file keeps a part of its unflushed changes.
    """

    writes: int
    names: int
    torn: int
    is_used: bool
    """Whether anything was ever written to this disk. If not, the program keeps its data elsewhere, or has none."""
    kept_names: int = 0
    """How many unflushed creations, removals and renames survived the power loss."""
    files: Sequence[str] = ()
    """One line of text for each file that lost data, saying what it lost.

    At most FILES_TOLD_MAX files are listed. If there are more, a last line gives their number.
    """


class Disk:
    """One node's simulated disk: file operations on a real folder, with injected faults and power losses.

    ``root`` is the real folder. ``removed`` is an empty folder on the same file system, which holds removed and
    replaced files for as long as a power loss could bring them back.
    """

    def __init__(self, root: str, removed: str) -> None:
        self._root = root
        self._removed = removed
        self._root_name = os.path.realpath(root)
        self._log = Unflushed()
        self._lock = threading.Condition()
        self._faults = Faults()
        self._has_power = True
        self._is_used = False
        self._inodes: dict[int, int] = {}
        """The inode of each open descriptor that was opened since the last power loss."""
        self._written: dict[int, int] = {}
        """For each file with unflushed writes, by its inode, a descriptor through which they can be undone."""
        self._kept_links: Counter[int] = Counter()
        """For each inode, the number of its hard links that the node has deleted, but that a power loss could restore.

        These links are kept in the folder ``removed``.
        """
        self._numbers = itertools.count(1)
        self.effects = 0
        """How many operations the present faults have failed or delayed."""
        self.power_losses = 0

    # ---- The testbed's controls

    def set_faults(self, faults: Faults) -> None:
        """Replace the disk's faults by these, restore its power, and reset ``effects``."""
        with self._lock:
            self._faults = faults
            self._has_power = True
            self.effects = 0
            self._lock.notify_all()

    def flush_all(self) -> None:
        """Make everything durable. Afterwards the real folder may be changed directly, as long as no node runs."""
        with self._lock:
            self._release_undo_data(self._log.flush_all())

    def cut_power(self, tearing: random.Random | None = None, writeback_s: float = math.inf) -> Loss:
        """Simulate a power loss: undo the unflushed changes that are younger than ``writeback_s``.

        If the random generator ``tearing`` is given, a random part of these changes survives (see ``Unflushed.lose``).
        Send the node SIGKILL before calling this. Any changes that the dying node still requests are ignored.
        """
        with self._lock:
            self._has_power = False
            self.power_losses += 1
            self._inodes.clear()
            self._lock.notify_all()
            self._release_undo_data(self._log.age(time.monotonic() - writeback_s))
            lost = self._log.lose(tearing)
            for write in lost.writes:
                os.ftruncate(self._written[write.inode], write.old_size_bytes)
                for offset, data in write.old:
                    _write_all(self._written[write.inode], data, offset)
            paths = {inode: self.path_of(descriptor) for inode, descriptor in self._written.items()}
            for change in lost.names:
                self._undo(change)
            paths = {inode: path or self.path_of(self._written[inode]) for inode, path in paths.items()}
            self._release_undo_data(Durable([*self._written], lost.kept_names))
            phrases = _in_words(lost, paths)
            return Loss(len(lost.writes), len(lost.names), lost.torn, self._is_used, len(lost.kept_names), phrases)

    # ---- Reading

    def handle(self, path: str) -> int:
        """Open a descriptor that identifies the file, folder or link at this path, even after it is renamed."""
        return os.open(self._real(path), os.O_PATH | os.O_NOFOLLOW)

    def path_of(self, descriptor: int) -> str | None:
        """Return the present path of an open file: "" for the root, and None if its name was removed."""
        name = os.readlink(file_of(descriptor))
        is_there = f"{name}/".startswith(f"{self._root_name}/") and os.fstat(descriptor).st_nlink > 0
        return name.removeprefix(self._root_name) if is_there else None

    def stat(self, descriptor: int) -> tuple[os.stat_result, int]:
        """Return the file's real attributes, and the number of its links that the node can see."""
        with self._lock:
            found = os.fstat(descriptor)
            kept = self._kept_links[found.st_ino]
            return found, 0 if kept and stat.S_ISDIR(found.st_mode) else found.st_nlink - kept

    def statfs(self) -> tuple[int, ...]:
        """Return the file system's statistics as a tuple.

        The fields are: total, free and available blocks; total and free inodes; block size; maximum name length;
        fragment size.
        """
        found = os.statvfs(self._root)
        # This counts as an effect, because a program that checks for space first may never try to write.
        self.effects += self._faults.full
        free = (0, 0) if self._faults.full else (found.f_bfree, found.f_bavail)
        return found.f_blocks, *free, found.f_files, found.f_ffree, found.f_bsize, found.f_namemax, found.f_frsize

    # ---- Contents

    def open(self, handle: int, flags: int) -> int:
        """Open the file, using only the access mode of ``flags``.

        The kernel handles the other flags itself: it truncates for O_TRUNC, finds the end for O_APPEND, and requests a
        flush for O_SYNC.
        """
        with self._lock:
            access = os.O_RDWR if flags & (os.O_WRONLY | os.O_RDWR) else os.O_RDONLY
            descriptor = os.open(file_of(handle), access)
            self._inodes[descriptor] = os.fstat(descriptor).st_ino
            return descriptor

    def release(self, descriptor: int) -> None:
        with self._lock:
            self._inodes.pop(descriptor, None)
            os.close(descriptor)

    def write(self, descriptor: int, data: bytes, offset: int) -> None:
        with self._lock:
            # A dying process still writes back its memory maps. Drop those writes silently, because the kernel would
            # report an error to the restarted node.
            if not self._has_power or descriptor not in self._inodes:
                return
            self._admit(needs_room=True)
            size_bytes = os.fstat(descriptor).st_size
            old = ((offset, os.pread(descriptor, len(data), offset)),) if offset < size_bytes else ()
            self._note(descriptor, Write(self._inodes[descriptor], size_bytes, old, range(offset, offset + len(data))))
            _write_all(descriptor, data, offset)

    def truncate(self, handle: int, size_bytes: int) -> None:
        with self._lock:
            descriptor = os.open(file_of(handle), os.O_RDWR)
            try:
                self._resize(descriptor, size_bytes)
            finally:
                os.close(descriptor)

    def fallocate(self, descriptor: int, offset: int, size_bytes: int, mode: int) -> None:
        """Implement ``fallocate`` by extending the file with a sparse region, if necessary. No disk space is
        reserved.
        """
        if mode not in (0, KEEP_SIZE):
            raise error_of(errno.EOPNOTSUPP)
        with self._lock:
            self._admit(needs_room=True)
            if mode != KEEP_SIZE and offset + size_bytes > os.fstat(descriptor).st_size:
                self._resize(descriptor, offset + size_bytes)

    def flush(self, descriptor: int) -> None:
        """Handle an fsync of a file or folder: mark its changes as durable.

        Invariant: if a flush delay is injected, the changes become durable only after that delay, just before this
        returns.
        """
        with self._lock:
            if self._faults.fsync_delay_s:
                self.effects += 1
                self._delay_flush()
            self._admit(needs_room=False)
            self._release_undo_data(self._log.flush(os.fstat(descriptor).st_ino, self.path_of(descriptor) or ""))

    def _delay_flush(self) -> None:
        """Wait for the injected flush delay. If the faults change meanwhile, start waiting for the new delay
        instead.
        """
        faults = self._faults
        self._lock.wait_for(lambda: self._faults is not faults or not self._has_power, faults.fsync_delay_s)
        if self._faults is not faults and self._has_power:
            self._delay_flush()

    # ---- Names

    def mknod(self, path: str, mode: int, device: int = 0, owner: Owner | None = None) -> None:
        self._make(path, lambda real: os.mknod(real, mode, device), owner)

    def mkdir(self, path: str, mode: int, owner: Owner | None = None) -> None:
        self._make(path, lambda real: os.mkdir(real, mode), owner)

    def symlink(self, path: str, target: str, owner: Owner | None = None) -> None:
        self._make(path, lambda real: os.symlink(target, real), owner)

    def link(self, path: str, handle: int) -> None:
        # ``src_dir_fd`` makes Python call linkat, which follows the handle's /proc path to the file itself.
        self._make(path, lambda real: os.link(file_of(handle), real, src_dir_fd=handle), None)

    def remove(self, path: str) -> None:
        """Remove a file or an empty folder."""
        with self._lock:
            if not self._has_power:
                raise error_of(errno.EIO)
            folder = self._folder(path)
            self._log_name_change(NameChange(path, None, frozenset({folder}), self._move_to_removed(path)))

    def rename(self, old: str, new: str) -> None:
        with self._lock:
            self._admit(needs_room=False)
            inodes = frozenset({self._folder(old), self._folder(new), self._inode(old)})
            is_taken = os.path.lexists(self._real(new))
            if is_taken and self._inode(new) == self._inode(old):
                return
            kept = self._move_to_removed(new) if is_taken else None
            try:
                os.rename(self._real(old), self._real(new))
            except OSError:
                if kept is not None:
                    self._bring_back(kept, new)
                raise
            self._log_name_change(NameChange(old, new, inodes, kept))

    def exchange(self, one: str, other: str) -> None:
        """Swap the names of two files or folders."""
        with self._lock:
            self._admit(needs_room=False)
            inodes = frozenset({self._folder(one), self._folder(other), self._inode(one), self._inode(other)})
            self._swap(one, other)
            self._log_name_change(NameChange(one, other, inodes, is_exchange=True))

    def _real(self, path: str) -> str:
        return self._root + path

    def _inode(self, path: str) -> int:
        return os.lstat(self._real(path)).st_ino

    def _folder(self, path: str) -> int:
        return self._inode(os.path.dirname(path))

    def _admit(self, *, needs_room: bool) -> None:
        """Raise the OSError that the injected faults cause for a modifying operation, if any.

        ``needs_room`` says that the operation needs free space, and so fails on a full disk.
        """
        if not self._has_power:
            raise error_of(errno.EIO)
        if self._faults.io_error or (self._faults.full and needs_room):
            self.effects += 1
            raise error_of(errno.EIO if self._faults.io_error else errno.ENOSPC)

    def _resize(self, descriptor: int, size_bytes: int) -> None:
        found = os.fstat(descriptor)
        self._admit(needs_room=size_bytes > found.st_size)
        if size_bytes == found.st_size:
            return
        old = []
        room_bytes = self._log.bytes_max
        for extent in _extents(descriptor, size_bytes, found.st_size):
            old.append(extent)
            if (room_bytes := room_bytes - len(extent[1])) < 0:
                break  # The undo log cannot hold this much, so it will treat the truncation as durable.
        self._note(descriptor, Write(found.st_ino, found.st_size, tuple(old)))
        os.ftruncate(descriptor, size_bytes)

    def _note(self, descriptor: int, write: Write) -> None:
        self._is_used = True
        if write.inode not in self._written:
            self._written[write.inode] = os.dup(descriptor)
        self._release_undo_data(self._log.wrote(replace(write, at_s=time.monotonic())))

    def _log_name_change(self, change: NameChange) -> None:
        self._release_undo_data(self._log.named(replace(change, at_s=time.monotonic())))

    def _make(self, path: str, make: Callable[[str], None], owner: Owner | None) -> None:
        with self._lock:
            self._admit(needs_room=True)
            make(real := self._real(path))
            self._log_name_change(NameChange(None, path, frozenset({self._folder(path), self._inode(path)})))
            if owner is not None and owner != (os.geteuid(), os.getegid()):
                os.chown(real, *owner, follow_symlinks=False)

    def _move_to_removed(self, path: str) -> str:
        """Move a file or an empty folder into ``removed``, where the node cannot see it. Return its new path."""
        real = self._real(path)
        kept = f"{self._removed}/{next(self._numbers)}"
        if stat.S_ISDIR((found := os.lstat(real)).st_mode) and os.listdir(real):
            raise error_of(errno.ENOTEMPTY)
        os.rename(real, kept)
        self._kept_links[found.st_ino] += 1
        return kept

    def _bring_back(self, kept: str, path: str) -> None:
        self._kept_links -= Counter([os.lstat(kept).st_ino])
        os.rename(kept, self._real(path))

    def _swap(self, one: str, other: str) -> None:
        between = f"{self._removed}/{next(self._numbers)}"
        os.rename(self._real(one), between)
        os.rename(self._real(other), self._real(one))
        os.rename(between, self._real(other))

    def _undo(self, change: NameChange) -> None:
        if change.is_exchange:
            self._swap(*change.paths)
        elif change.new is not None and change.old is not None:
            os.rename(self._real(change.new), self._real(change.old))
        elif change.new is not None:
            _remove(self._real(change.new))
        if change.kept is not None:
            self._bring_back(change.kept, change.paths[-1])

    def _release_undo_data(self, durable: Durable) -> None:
        for inode in durable.files:
            os.close(self._written.pop(inode))
        for kept in (change.kept for change in durable.names if change.kept is not None):
            if (found := os.lstat(kept)).st_nlink == 1:
                self._release_undo_data(self._log.write_back(found.st_ino))
            self._kept_links -= Counter([found.st_ino])
            _remove(kept)


def _in_words(lost: Lost, paths: dict[int, str | None]) -> list[str]:
    """Describe, for ``Loss.files``, what each file has lost in a simulated power loss.

    ``paths`` maps the inode of each file with unflushed writes to its path, or to None if the file no longer exists.
    """
    losses: dict[str, Counter[str]] = {}
    for write in reversed(lost.writes):
        if path := paths[write.inode]:
            losses.setdefault(path, Counter())["write" if write.written else "truncation"] += 1
    for change in reversed(lost.names):
        what = "creation" if change.old is None else "removal" if change.new is None else "rename"
        losses.setdefault(change.paths[-1], Counter())[what] += 1
    phrases = [
        f"{path[1:]:.200} ({', '.join(counted(count, what) for what, count in its.items())})"
        for path, its in sorted(losses.items())[:FILES_TOLD_MAX]
    ]
    phrases = [words.encode(errors="backslashreplace").decode() for words in phrases]  # A name may be any bytes.
    return [*phrases, f"{len(losses) - len(phrases)} more"] if len(losses) > len(phrases) else phrases


def file_of(descriptor: int) -> str:
    """Return a path that leads to this open file, even if it has no name any more or is hidden by a mount."""
    return f"/proc/self/fd/{descriptor}"


def error_of(number: int) -> OSError:
    return OSError(number, os.strerror(number))


def _remove(path: str) -> None:
    """Remove a file, or a folder with its contents: a process other than the node may have put files there."""
    (shutil.rmtree if stat.S_ISDIR(os.lstat(path).st_mode) else os.unlink)(path)


def _write_all(descriptor: int, data: bytes, offset: int) -> None:
    done = 0
    while done < len(data):
        done += os.pwrite(descriptor, data[done:], offset + done)


def _extents(descriptor: int, start: int, end: int) -> Iterator[Extent]:
    """Yield (offset, bytes) for the file's data between ``start`` and ``end``, skipping sparse regions (holes).

    A preallocated log has many megabytes of holes.
    """
    while start < end:
        try:
            start = os.lseek(descriptor, start, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return
            raise
        data = os.pread(descriptor, min(CHUNK_BYTES, os.lseek(descriptor, start, os.SEEK_HOLE) - start), start)
        yield start, data
        start += len(data) or CHUNK_BYTES
