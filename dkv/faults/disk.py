"""Injected disk faults: a disk that is full, failing or slow, or that loses unflushed data in a power cut.

All of a node's writes pass through ``FaultyFiles``. The faults are the fields of ``DiskState``:

- ``volatile`` keeps writes in this process's memory until they are fsynced, so that SIGKILL acts as a power cut. It
  loses all data that were not fsynced, and all renames whose directory was not fsynced. An orderly stop (``flush``)
  writes everything out, as an operating system would.
- ``torn`` imitates a real disk, which may keep any part of unflushed data. A prefix of each unflushed write reaches the
  disk at once, with a length that is not a multiple of a sector. At random, the rest may follow at the next write.
  After a power cut, the newest write is thus partial, and each earlier one is whole or partial. Flushed data stay, and
  bytes outside a write never change.
- ``full`` refuses every write, even over existing bytes, as copy-on-write file systems do.
- ``io_error`` refuses new files, writes, renames and flushes, but not reads or deletions. A failed flush has flushed
  nothing.
- ``fsync_delay_s`` delays every fsync.
- ``free_bytes`` caps the reported free space, but refuses nothing.
"""

import errno
import logging
import os
import random
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Annotated, Any, Protocol

import msgspec

from dkv.faults.points import Points
from dkv.runtime.files import OS_FILES, NameCheckTimer, Overwritable, Readable, Writable, is_named, write_all_at
from dkv.runtime.linux import sync_data

_log = logging.getLogger("dkv.faults")


class Renames:
    """Simulates renames that are not durable yet, because their directory has not been fsynced. Does no I/O.

    The program already sees the new names, but a simulated power cut undoes the renames. They are kept oldest first.

    Creating and deleting a file are not delayed in this way. For those, taking effect early is the harder case for the
    node's crash recovery.
    """

    def __init__(self) -> None:
        self._pending: list[tuple[Path, Path]] = []

    def add(self, old: Path, new: Path) -> None:
        """Record a rename, which replaces any file named ``new``."""
        self._pending.append((old, new))

    def on_disk(self, path: Path) -> Path | None:
        """Return the name on disk of the file that the program calls ``path``, or None if it was renamed away."""
        for old, new in reversed(self._pending):
            if path == new:
                path = old
            elif path == old:
                return None
        return path

    def seen(self, directory: Path, names: Iterable[str]) -> list[str]:
        """Return the listing of ``directory`` that the program should see, given the real ``names`` on disk.

        The two differ by the renames that have not been carried out on disk yet.
        """
        visible = set(names)
        for old, new in self._pending:
            if old.parent == directory:
                visible.discard(old.name)
            if new.parent == directory:
                visible.add(new.name)
        return sorted(visible)

    def take_into(self, directory: Path) -> list[tuple[Path, Path]]:
        """Remove and return the renames into ``directory``, for the caller to carry out."""
        return self._take({new for _, new in self._pending if new.parent == directory})

    def take_of(self, path: Path) -> list[tuple[Path, Path]]:
        """Remove and return the pending renames that involve ``path``, directly or through a chain.

        For example, after the renames a to b and b to c, both are returned for the path a.
        """
        names = {path}
        for _ in self._pending:
            names.update(name for pair in self._pending if names.intersection(pair) for name in pair)
        return self._take(names)

    def _take(self, names: set[Path]) -> list[tuple[Path, Path]]:
        taken = [pair for pair in self._pending if pair[1] in names]
        self._pending = [pair for pair in self._pending if pair[1] not in names]
        return taken

    def directories(self) -> list[Path]:
        """Return the directories that have pending renames."""
        return sorted({new.parent for _, new in self._pending})


ReadAt = Callable[[int, int], bytes]
"""Takes ``(offset, size_bytes)`` and returns the bytes, fewer at the end of the file."""


class Unflushed:
    """One file's writes that are held in memory because they were not flushed yet, in order.

    Reads see these writes, as they would through the page cache. ``size_bytes`` is the file's size as the program sees
    it, including these writes. A plain list is fast enough, because there are few at a time: the writes of one commit,
    or a checkpoint's blocks.
    """

    def __init__(self, size_bytes: int) -> None:
        self.size_bytes = size_bytes
        self._base_bytes = size_bytes
        self._changes: list[tuple[int, bytes]] = []

    def write(self, offset: int, data: bytes) -> None:
        """Record a write. A gap before it reads as zeros."""
        self._changes.append((offset, data))
        self.size_bytes = max(self.size_bytes, offset + len(data))

    def read(self, offset: int, size_bytes: int, read_base: ReadAt) -> bytes:
        """Read the file as the program should see it, with all unflushed writes applied.

        ``read_base`` reads the real file. Simulated torn writes may have made that file longer, and those extra bytes
        are ignored.
        """
        end = min(offset + size_bytes, self.size_bytes)
        if end <= offset:
            return b""
        seen = bytearray(size_bytes)
        base = read_base(offset, max(0, min(size_bytes, self._base_bytes - offset)))
        seen[: len(base)] = base
        for at, data in self._changes:
            first = max(at, offset)
            last = min(at + len(data), offset + size_bytes)
            if first < last:
                seen[first - offset : last - offset] = data[first - at : last - at]
        return bytes(seen[: end - offset])

    def replay(self, write_at: Callable[[int, bytes], None]) -> None:
        """Apply all changes to the disk, in order."""
        for at, data in self._changes:
            write_at(at, data)


class RawFile(Protocol):
    """The real file under a ``FaultyFile``."""

    def read_at(self, offset: int, size_bytes: int) -> bytes: ...
    def write_at(self, offset: int, data: bytes) -> None: ...
    def size_bytes(self) -> int: ...
    def sync(self) -> None: ...


class FaultyFile:
    """One file on a simulated faulty disk.

    While the fault ``volatile`` is set, writes stay in memory until ``sync``, so that killing the process loses them.
    ``write_at`` and ``sync`` raise the injected faults as ``OSError``.
    """

    def __init__(self, raw: RawFile, disk: DiskFaults) -> None:
        self._raw = raw
        self._disk = disk
        self._unflushed: Unflushed | None = None
        disk.open_files.add(self)

    @property
    def is_flushed(self) -> bool:
        """Whether the file has no changes that are only in memory."""
        return self._unflushed is None

    def read_at(self, offset: int, size_bytes: int) -> bytes:
        """Read the file, including its unflushed changes."""
        with self._disk.lock:
            if self._unflushed is None:
                return self._raw.read_at(offset, size_bytes)
            return self._unflushed.read(offset, size_bytes, self._raw.read_at)

    def size_bytes(self) -> int:
        with self._disk.lock:
            return self._raw.size_bytes() if self._unflushed is None else self._unflushed.size_bytes

    def write_at(self, offset: int, data: bytes) -> None:
        with self._disk.lock:
            self._disk.check_write()
            if not self._disk.state.volatile:
                self._raw.write_at(offset, data)
                return
            self._changes().write(offset, data)
            if self._disk.state.torn:
                self._disk.tear(self._raw, offset, data)

    def sync(self) -> None:
        """Write the changes that are held in memory to the real file, and fsync that file.

        The fsync is real, so that the underlying disk is used as it would be without fault injection.
        """
        self._disk.before_sync()
        self.flush()
        self._raw.sync()

    def flush(self) -> None:
        """Write the changes in memory to the real file, without fsync."""
        with self._disk.lock:
            if self._unflushed is not None:
                self._unflushed.replay(self._raw.write_at)
            self._drop()

    def discard(self) -> None:
        """Drop any unflushed changes, and stop tracking the file.

        Call this after the file was deleted, or after it was both flushed and closed.
        """
        with self._disk.lock:
            self._drop()
            self._disk.open_files.discard(self)

    def _changes(self) -> Unflushed:
        if self._unflushed is None:
            self._unflushed = Unflushed(self._raw.size_bytes())
        return self._unflushed

    def _drop(self) -> None:
        self._unflushed = None
        self._disk.forget(self._raw)


class OsRawFile:
    """A file descriptor as a ``RawFile``."""

    def __init__(self, fd: int) -> None:
        self.fd = fd

    def read_at(self, offset: int, size_bytes: int) -> bytes:
        return os.pread(self.fd, size_bytes, offset)

    def write_at(self, offset: int, data: bytes) -> None:
        write_all_at(self.fd, offset, data)

    def size_bytes(self) -> int:
        return os.fstat(self.fd).st_size

    def sync(self) -> None:
        sync_data(self.fd)


Inode = tuple[int, int]


class FaultyFiles:
    """The file operations of a node whose disk has injected faults. Implements ``dkv.runtime.files.Files``.

    Closing a file does not flush it, just as with a real page cache. So this class keeps the file's descriptor open
    until the file is flushed or deleted, or the process dies. Injected faults are raised as ``OSError``.
    """

    def __init__(self, disk: DiskFaults) -> None:
        self._disk = disk
        self._renames = Renames()
        self._written: dict[Inode, _WrittenFile] = {}
        """The files that are open for writing or have unflushed changes."""

    def create(self, path: Path) -> Writable:
        with self._disk.lock:
            self._disk.check_io()
            self._apply_renames(path)
            self._forget(path)
            return self._track(path, os.open(path, os.O_CREAT | os.O_TRUNC | os.O_RDWR, 0o600))

    def overwrite(self, path: Path) -> Overwritable:
        with self._disk.lock:
            return self._track(path, os.open(self._on_disk(path), os.O_RDWR))

    def _track(self, path: Path, fd: int) -> _WrittenFile:
        inode = _inode(os.fstat(fd))
        file = self._written[inode] = _WrittenFile(self, path, inode, OsRawFile(fd), self._disk)
        return file

    def open(self, path: Path) -> Readable:
        with self._disk.lock:
            return _OpenFile(self, self._on_disk(path))

    def names(self, directory: Path) -> list[str]:
        with self._disk.lock:
            return self._renames.seen(directory, os.listdir(directory))

    def rename(self, old: Path, new: Path) -> None:
        with self._disk.lock:
            self._disk.check_io()
            self._on_disk(old)
            self._renames.add(old, new)
            if not self._disk.state.volatile:
                self.flush()

    def unlink(self, path: Path) -> None:
        with self._disk.lock:
            self._on_disk(path)
            self._apply_renames(path)
            self._forget(path)
            os.unlink(path)

    def fsync_directory(self, directory: Path) -> None:
        self._disk.before_sync()
        with self._disk.lock:
            _rename_all(self._renames.take_into(directory))
        OS_FILES.fsync_directory(directory)

    def free_bytes(self, directory: Path) -> int:
        state = self._disk.state
        free_bytes = OS_FILES.free_bytes(directory)
        return 0 if state.full else free_bytes if state.free_bytes is None else min(state.free_bytes, free_bytes)

    def flush(self) -> None:
        """Carry out pending renames, and release closed files. The caller must have flushed the files' contents."""
        for directory in self._renames.directories():
            _rename_all(self._renames.take_into(directory))
        for file in list(self._written.values()):
            file.release()

    # ---- called by open files

    def size_bytes(self, inode: Inode, fd: int) -> int:
        """Return the file's size, including unflushed changes."""
        with self._disk.lock:
            written = self._written.get(inode)
            return os.fstat(fd).st_size if written is None else written.file.size_bytes()

    def read_at(self, inode: Inode, fd: int, offset: int, size_bytes: int) -> bytes:
        """Read the file that is open as ``fd``, including unflushed changes."""
        with self._disk.lock:
            written = self._written.get(inode)
            return os.pread(fd, size_bytes, offset) if written is None else written.file.read_at(offset, size_bytes)

    def is_named(self, path: Path, fd: int) -> bool:
        """Return whether ``path`` still names the open file ``fd``, taking pending renames into account."""
        with self._disk.lock:
            found = self._renames.on_disk(path)
            return found is not None and is_named(str(found), os.fstat(fd))

    def released(self, inode: Inode) -> None:
        """Stop tracking a file that is flushed and closed."""
        self._written.pop(inode, None)

    def _on_disk(self, path: Path) -> Path:
        found = self._renames.on_disk(path)
        if found is None:
            raise FileNotFoundError(f"{path} was renamed")
        os.stat(found)
        return found

    def _apply_renames(self, path: Path) -> None:
        # Before a name is reused, the file that still has it on disk must get its new name.
        _rename_all(self._renames.take_of(path))

    def _forget(self, path: Path) -> None:
        if path.exists() and (file := self._written.get(_inode(path.stat()))) is not None:
            file.deleted()


class _WrittenFile:
    """A file that is open for writing on the faulty disk. It implements both ``Writable`` and ``Overwritable``."""

    def __init__(self, files: FaultyFiles, path: Path, inode: Inode, raw: OsRawFile, disk: DiskFaults) -> None:
        self.file = FaultyFile(raw, disk)
        self._path = path
        self._files = files
        self._inode = inode
        self._fd = raw.fd
        self._disk = disk
        self._at = 0
        self._closed = False
        self._name_check = NameCheckTimer()

    def write(self, data: bytes) -> None:
        self.file.write_at(self._at, bytes(data))
        self._at += len(data)

    def write_at(self, offset: int, data: bytes) -> None:
        if self._disk.is_sound:
            write_all_at(self._fd, offset, data)
        else:
            self.file.write_at(offset, data)

    def holds(self, offset: int, data: bytes) -> bool:
        if self._name_check.is_due():
            if not self._files.is_named(self._path, self._fd):
                return False
            self._name_check.passed()
        if self._disk.is_sound:
            return os.pread(self._fd, len(data), offset) == data
        return self.file.read_at(offset, len(data)) == data

    def sync(self) -> None:
        if self._disk.is_sound:
            self._disk.before_sync()
            sync_data(self._fd)
        else:
            self.file.sync()

    def close(self) -> None:
        with self._disk.lock:
            self._closed = True
            self.release()

    def release(self) -> None:
        """Close the descriptor if the file is both closed and flushed."""
        if self._closed and self.file.is_flushed:
            self.file.discard()
            self._files.released(self._inode)
            os.close(self._fd)

    def deleted(self) -> None:
        """Drop the unflushed changes, because the file is about to be deleted or replaced."""
        self.file.discard()
        self.release()


class _OpenFile:
    """A file that is open for reading on the faulty disk. It implements ``dkv.runtime.files.Readable``."""

    def __init__(self, files: FaultyFiles, path: Path) -> None:
        self._files = files
        self._file = path.open("rb", buffering=0)
        self._inode = _inode(os.fstat(self._file.fileno()))
        self.size_bytes = files.size_bytes(self._inode, self._file.fileno())

    def read_at(self, offset: int, size_bytes: int) -> bytes:
        return self._files.read_at(self._inode, self._file.fileno(), offset, size_bytes)

    def close(self) -> None:
        self._file.close()


def _rename_all(pairs: list[tuple[Path, Path]]) -> None:
    for old, new in pairs:
        os.rename(old, new)


def _inode(stat: os.stat_result) -> Inode:
    return stat.st_dev, stat.st_ino


FSYNC_DELAY_S_MAX = 60.0
"""The longest fsync delay that a test may inject.

A longer delay would be no different from pausing the process. It would also block the fault port for that long, because
its requests have to wait for a running fsync.
"""

STALL_S_MIN = 1.0
"""If an injected fsync delay of at least this length follows a torn write, the node logs a message.

The test harness can then kill the node during the delay, which simulates a power cut in the middle of a write.
"""
SECTOR_BYTES = 512


class DiskState(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of ``PUT /faults/disk``. Omitted fields mean no fault."""

    full: bool = False
    io_error: bool = False
    fsync_delay_s: Annotated[float, msgspec.Meta(ge=0.0, le=FSYNC_DELAY_S_MAX)] = 0.0
    volatile: bool = False
    torn: bool = False
    free_bytes: Annotated[int, msgspec.Meta(ge=0)] | None = None


class DiskFaults:
    """The injected faults of one node's disk. Thread-safe."""

    def __init__(
        self,
        points: Points,
        *,
        rng: random.Random | None = None,
        sleep: Callable[[float], None] = time.sleep,
        base_delay_s: float = 0.0,
    ) -> None:
        """``base_delay_s`` simulates a slow disk: it is added to every fsync, even if no fault is set.

        That delay is not counted in ``effects``, the number of operations that faults have affected.
        """
        self._base_delay_s = base_delay_s
        self.lock = threading.RLock()
        """Held while bytes move between memory and disk, never during an fsync."""
        self.state = DiskState()
        self.is_sound = True
        """Whether the disk currently behaves normally: no fault is set, and no write is held in memory.

        The Raft log then bypasses the fault injection, and writes straight to its file. If a fault is set during such a
        write, that write is not affected.
        """
        self.files = FaultyFiles(self)
        self.open_files: set[FaultyFile] = set()
        self.effects = 0
        """How many operations were refused or delayed since the faults were set."""
        self.points = points
        self._sleep = sleep
        self._rng = rng if rng is not None else random.Random()
        self._torn: tuple[RawFile, int, bytes] | None = None

    def set(self, document: dict[str, Any]) -> None:
        """Replace all disk faults. An invalid document raises ``ValueError`` and changes nothing."""
        try:
            state = msgspec.convert(document, DiskState)
        except msgspec.ValidationError as error:
            raise ValueError(
                f"{error}; the fields of a disk fault are: {', '.join(DiskState.__struct_fields__)}"
            ) from None
        if state.torn and not state.volatile:
            raise ValueError(
                '"torn" requires "volatile": true, because only unflushed writes are torn by a simulated power loss'
            )
        with self.lock:
            self.is_sound = False
            self.state = state
            self.effects = 0
            self._torn = self._torn if state.torn else None
            if not state.volatile:
                self.flush()
            self.is_sound = state == DiskState()

    def heal(self) -> None:
        """Remove all disk faults, without losing any writes."""
        self.set({})

    def status(self) -> dict[str, Any]:
        """Return the current faults, with all fields."""
        state: dict[str, Any] = msgspec.to_builtins(self.state)
        return state

    def flush(self) -> None:
        """Write all changes that are held in memory to the real files, without fsync, as an operating system eventually
        does.
        """
        with self.lock:
            for file in list(self.open_files):
                file.flush()
            self.files.flush()

    # ---- called by files

    def check_write(self) -> None:
        """Raise ``OSError`` if the disk is failing or full."""
        self.check_io()
        if self.state.full:
            self.effects += 1
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def check_io(self) -> None:
        """Raise ``OSError`` if the disk is failing."""
        if self.state.io_error:
            self.effects += 1
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    def before_sync(self) -> None:
        """Apply the injected faults before an fsync: sleep for the delay, pass the crash point, and raise any I/O
        error.
        """
        fault_s = self.state.fsync_delay_s
        if fault_s:
            self.effects += 1
        if fault_s >= STALL_S_MIN and self._torn is not None:
            _log.warning("a flush of a torn write is delayed")
        if delay_s := self._base_delay_s + fault_s:
            self._sleep(delay_s)
        self.points.hit("fsync")
        self.check_io()

    def tear(self, raw: RawFile, offset: int, data: bytes) -> None:
        """Simulate a torn write: put a random prefix of ``data`` on the real disk, although it is not flushed.

        Before that, the previous torn write is completed with a probability of one half. So after a crash, older writes
        may be whole or partial.
        """
        if self._torn is not None and self._rng.random() < 0.5:
            former, rest_at, rest = self._torn
            former.write_at(rest_at, rest)
        length = _torn_length(self._rng, len(data.rstrip(b"\0")))  # A tear in its padding would leave a record whole.
        raw.write_at(offset, data[:length])
        self._torn = raw, offset + length, data[length:]

    def forget(self, raw: RawFile) -> None:
        """If the last simulated torn write was to the file ``raw``, cancel writing its remaining bytes.

        Called when the file was flushed or deleted.
        """
        if self._torn is not None and self._torn[0] is raw:
            self._torn = None


def _torn_length(rng: random.Random, size_bytes: int) -> int:
    length = rng.randrange(size_bytes) if size_bytes else 0
    return length + 1 if length % SECTOR_BYTES == 0 and length + 1 < size_bytes else length
