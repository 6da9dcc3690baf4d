"""``Disk`` has the operations of the file system: it passes each on to a real folder, and notes how to undo it.

So the real folder always holds what the node sees, and the testbed reads and damages it there. Nothing is ever flushed
to the real disk: ``Unflushed`` alone says what is durable. Methods are named as in libfuse, raise OSError, and are
called from several threads. Owners, modes and times are durable at once.
"""

from __future__ import annotations

import errno
import itertools
import os
import random
import shutil
import stat
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from dkv_harness.disk.unflushed import Durable, Extent, NameChange, Unflushed, Write

HIDDEN = ".fuse_hidden"
"""libfuse does not remove a file that is open. It gives it such a name, and removes that when the file is closed."""
CHUNK_BYTES = 1 << 20
KEEP_SIZE = 1
"""A mode of ``fallocate``."""
TIME_NOW, TIME_OMITTED = (1 << 30) - 1, (1 << 30) - 2
"""UTIME_NOW and UTIME_OMIT of ``utimensat``."""
STAT = ("st_mode", "st_nlink", "st_uid", "st_gid", "st_size", "st_blocks", "st_rdev")
STATFS = ("f_bsize", "f_frsize", "f_blocks", "f_bfree", "f_bavail", "f_files", "f_ffree", "f_favail", "f_namemax")


@dataclass(frozen=True, slots=True)
class Faults:
    """What is wrong with the disk, in the words of dkv's own fault port. Reads and removals always work."""

    full: bool = False
    """Every write and every new name fails with ENOSPC, also a write over old bytes, as with copy-on-write."""
    io_error: bool = False
    """Writes, truncations, new names, renames and flushes fail with EIO. A flush that fails has flushed nothing."""
    fsync_delay_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Loss:
    """How many writes and changes of names a power loss has undone, and how many of these writes only in part."""

    writes: int
    names: int
    torn: int
    is_used: bool
    """Whether anything was ever written to this disk. If not, the program keeps its data elsewhere, or has none."""


class Disk:
    """``root`` is the real folder. ``removed`` is an empty one on the same file system, for what may come back.

    ``caller`` gives the user and the group of the process whose operation this is.
    """

    use_ns = True
    """Tells the binding that times are nanoseconds."""

    def __init__(self, root: str, removed: str, caller: Callable[[], tuple[int, int]] | None = None) -> None:
        self._root, self._removed, self._caller = root, removed, caller
        self._log = Unflushed()
        self._lock = threading.Condition()
        self._faults, self._has_power, self._is_used = Faults(), True, False
        self._inodes: dict[int, int] = {}
        """By descriptor, of the files that were opened since the last power loss."""
        self._written: dict[int, int] = {}
        """By inode, a descriptor of each file with unflushed writes."""
        self._numbers = itertools.count(1)
        self.effects = 0
        """How many operations the present faults have refused or delayed."""

    # ---- What the testbed does to it

    def set_faults(self, faults: Faults) -> None:
        """Exactly these from now on, and the power is on."""
        with self._lock:
            self._faults, self._has_power, self.effects = faults, True, 0
            self._lock.notify_all()

    def flush_all(self) -> None:
        """Afterwards the real folder may be changed, as long as no node runs."""
        with self._lock:
            self._let_go(self._log.flush_all())

    def cut_power(self, tearing: random.Random | None = None) -> Loss:
        """Undo what was not flushed. The node must have been sent SIGKILL; what it still asks for has no effect."""
        with self._lock:
            self._has_power = False
            self._inodes.clear()
            self._lock.notify_all()
            lost = self._log.lose(tearing)
            for write in lost.writes:
                os.ftruncate(self._written[write.inode], write.old_size_bytes)
                for offset, data in write.old:
                    _write_all(self._written[write.inode], data, offset)
            self._let_go(Durable([*self._written]))
            for change in lost.names:
                self._undo(change)
            return Loss(len(lost.writes), len(lost.names), lost.torn, self._is_used)

    # ---- Reading

    def getattr(self, path: str | None, descriptor: int | None = None) -> dict[str, int]:
        found = os.fstat(descriptor) if descriptor else os.lstat(self._real(path))
        times = {"st_atime": found.st_atime_ns, "st_mtime": found.st_mtime_ns, "st_ctime": found.st_ctime_ns}
        return {name: getattr(found, name) for name in STAT} | times

    def statfs(self, path: str) -> dict[str, int]:
        found = os.statvfs(self._root)
        no_room = {"f_bfree": 0, "f_bavail": 0} if self._faults.full else {}
        self.effects += bool(no_room)  # A program that looks first may never try to write.
        return {name: getattr(found, name) for name in STATFS} | no_room

    def readdir(self, path: str, _: int) -> list[str]:
        return [".", "..", *os.listdir(self._real(path))]

    def readlink(self, path: str) -> str:
        return os.readlink(self._real(path))

    def read(self, _: str | None, size_bytes: int, offset: int, descriptor: int) -> bytes:
        return os.pread(descriptor, size_bytes, offset)

    # ---- Contents

    def open(self, path: str, flags: int) -> int:
        """Other flags are the kernel's business: it finds the end for O_APPEND, and asks for a flush for O_SYNC."""
        with self._lock:
            if flags & os.O_TRUNC:
                self.truncate(path, 0)
            descriptor = os.open(self._real(path), os.O_RDWR if flags & (os.O_WRONLY | os.O_RDWR) else os.O_RDONLY)
            self._inodes[descriptor] = os.fstat(descriptor).st_ino
            return descriptor

    def release(self, _: str | None, descriptor: int) -> None:
        with self._lock:
            self._inodes.pop(descriptor, None)
            os.close(descriptor)

    def write(self, _: str | None, data: bytes, offset: int, descriptor: int) -> int:
        with self._lock:
            # A dying process writes its memory maps out. The kernel would tell an error to the node's next life.
            if not self._has_power or descriptor not in self._inodes:
                return len(data)
            self._admit(needs_room=True)
            size_bytes = os.fstat(descriptor).st_size
            old = ((offset, os.pread(descriptor, len(data), offset)),) if offset < size_bytes else ()
            self._note(descriptor, Write(self._inodes[descriptor], size_bytes, old, range(offset, offset + len(data))))
            _write_all(descriptor, data, offset)
            return len(data)

    def truncate(self, path: str | None, size_bytes: int, _: int | None = None) -> None:
        with self._lock:
            descriptor = os.open(self._real(path), os.O_RDWR)
            try:
                self._resize(descriptor, size_bytes)
            finally:
                os.close(descriptor)

    def fallocate(self, _: str | None, mode: int, offset: int, size_bytes: int, descriptor: int) -> None:
        """The file only gets longer, by a hole."""
        if mode not in (0, KEEP_SIZE):
            raise _error(errno.EOPNOTSUPP)
        with self._lock:
            self._admit(needs_room=True)
            if mode != KEEP_SIZE and offset + size_bytes > os.fstat(descriptor).st_size:
                self._resize(descriptor, offset + size_bytes)

    def fsync(self, path: str | None, _: int, descriptor: int) -> None:
        self._flush(os.fstat(descriptor).st_ino, path or "")

    def fsyncdir(self, path: str | None, _: int, __: int) -> None:
        self._flush(os.lstat(self._real(path)).st_ino, path or "")

    # ---- Names

    def create(self, path: str, mode: int, flags: int) -> int:
        with self._lock:
            self.mknod(path, stat.S_IFREG | stat.S_IMODE(mode), 0)
            return self.open(path, os.O_RDWR)

    def mknod(self, path: str, mode: int, device: int) -> None:
        self._make(path, lambda real: os.mknod(real, mode, device))

    def mkdir(self, path: str, mode: int) -> None:
        self._make(path, lambda real: os.mkdir(real, mode))

    def symlink(self, path: str, target: str) -> None:
        self._make(path, lambda real: os.symlink(target, real))

    def link(self, path: str, existing: str) -> None:
        self._make(path, lambda real: os.link(self._real(existing), real, follow_symlinks=False), is_new=False)

    def unlink(self, path: str) -> None:
        if _is_hidden(path):
            os.unlink(self._real(path))
            return
        with self._lock:
            if not self._has_power:
                raise _error(errno.EIO)
            folder = self._folder(path)
            self._let_go(self._log.named(NameChange(path, None, frozenset({folder}), self._keep(path))))

    def rmdir(self, path: str) -> None:
        self.unlink(path)

    def rename(self, old: str, new: str) -> None:
        with self._lock:
            if _is_hidden(new):
                self._unlink_open(old, new)
                return
            self._admit(needs_room=False)
            inodes = frozenset({self._folder(old), self._folder(new), os.lstat(self._real(old)).st_ino})
            kept = self._keep(new) if os.path.lexists(self._real(new)) else None
            os.rename(self._real(old), self._real(new))
            self._let_go(self._log.named(NameChange(old, new, inodes, kept)))

    def _unlink_open(self, path: str, hidden: str) -> None:
        """The hidden name lies outside of the data directory, so no program sees it and no power loss leaves it."""
        os.link(self._real(path), self._real(hidden), follow_symlinks=False)
        self.unlink(path)

    def chmod(self, path: str, mode: int) -> None:
        os.chmod(self._real(path), mode)

    def chown(self, path: str, user: int, group: int) -> None:
        os.chown(self._real(path), user, group, follow_symlinks=False)

    def utimens(self, path: str, times_ns: tuple[int, int] | None = None) -> None:
        found, now_ns = os.lstat(self._real(path)), time.time_ns()
        accessed_ns, modified_ns = (
            {TIME_NOW: now_ns, TIME_OMITTED: old_ns}.get(new_ns, new_ns)
            for old_ns, new_ns in zip((found.st_atime_ns, found.st_mtime_ns), times_ns or (now_ns, now_ns), strict=True)
        )
        os.utime(self._real(path), ns=(accessed_ns, modified_ns), follow_symlinks=False)

    def _real(self, path: str | None) -> str:
        if path is None:
            raise _error(errno.ENOENT)
        return f"{self._removed}/{os.path.basename(path)}" if _is_hidden(path) else self._root + path

    def _folder(self, path: str) -> int:
        return os.lstat(self._real(os.path.dirname(path))).st_ino

    def _admit(self, *, needs_room: bool) -> None:
        """Raises what a change meets now."""
        if not self._has_power:
            raise _error(errno.EIO)
        if self._faults.io_error or (self._faults.full and needs_room):
            self.effects += 1
            raise _error(errno.EIO if self._faults.io_error else errno.ENOSPC)

    def _flush(self, inode: int, path: str) -> None:
        """Invariant: a flush that returns has made its changes durable. One that is slow does so at its end."""
        with self._lock:
            if (faults := self._faults).fsync_delay_s:
                self.effects += 1
                self._lock.wait_for(lambda: self._faults is not faults or not self._has_power, faults.fsync_delay_s)
            self._admit(needs_room=False)
            self._let_go(self._log.flush(inode, path))

    def _resize(self, descriptor: int, size_bytes: int) -> None:
        found = os.fstat(descriptor)
        self._admit(needs_room=size_bytes > found.st_size)
        if size_bytes == found.st_size:
            return
        old, room_bytes = [], self._log.bytes_max
        for extent in _extents(descriptor, size_bytes, found.st_size):
            old.append(extent)
            if (room_bytes := room_bytes - len(extent[1])) < 0:
                break  # The log will not keep so much, and takes the truncation for durable.
        self._note(descriptor, Write(found.st_ino, found.st_size, tuple(old)))
        os.ftruncate(descriptor, size_bytes)

    def _note(self, descriptor: int, write: Write) -> None:
        self._is_used = True
        if write.inode not in self._written:
            self._written[write.inode] = os.dup(descriptor)
        self._let_go(self._log.wrote(write))

    def _make(self, path: str, make: Callable[[str], None], *, is_new: bool = True) -> None:
        with self._lock:
            self._admit(needs_room=True)
            make(real := self._real(path))
            inodes = frozenset({self._folder(path), os.lstat(real).st_ino})
            self._let_go(self._log.named(NameChange(None, path, inodes)))
            if is_new and self._caller is not None:
                self.chown(path, *self._caller())

    def _keep(self, path: str) -> str:
        """Move a file or an empty folder out of the node's sight. Returns where it is now."""
        real, kept = self._real(path), f"{self._removed}/{next(self._numbers)}"
        if stat.S_ISDIR(os.lstat(real).st_mode) and os.listdir(real):
            raise _error(errno.ENOTEMPTY)
        os.rename(real, kept)
        return kept

    def _undo(self, change: NameChange) -> None:
        if change.new is not None and change.old is not None:
            os.rename(self._real(change.new), self._real(change.old))
        elif change.new is not None:
            _remove(self._real(change.new))
        if change.kept is not None:
            os.rename(change.kept, self._real(change.new or change.old))

    def _let_go(self, durable: Durable) -> None:
        for inode in durable.files:
            os.close(self._written.pop(inode))
        for kept in (change.kept for change in durable.names if change.kept is not None):
            if (found := os.lstat(kept)).st_nlink == 1:
                self._let_go(self._log.write_back(found.st_ino))
            _remove(kept)


def _is_hidden(path: str) -> bool:
    return path.rpartition("/")[2].startswith(HIDDEN)


def _error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


def _remove(path: str) -> None:
    """A folder may hold what somebody else than the node has put there."""
    (shutil.rmtree if stat.S_ISDIR(os.lstat(path).st_mode) else os.unlink)(path)


def _write_all(descriptor: int, data: bytes, offset: int) -> None:
    done = 0
    while done < len(data):
        done += os.pwrite(descriptor, data[done:], offset + done)


def _extents(descriptor: int, start: int, end: int) -> Iterator[Extent]:
    """The bytes between two offsets without the holes, of which a preallocated log has many megabytes."""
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
