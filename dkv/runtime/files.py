"""``Files`` is the protocol of the file operations that durability rests on. The log, the checkpoints and the small
files of a node are written through it.

``OS_FILES`` calls the operating system; ``dkv.faults.disk`` stands in its place where a disk is to lose power,
fill up or fail. Invariant: bytes are durable after ``sync``, names (new, renamed) after ``fsync_directory``, and
nothing else is.
"""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from dkv.runtime.linux import release_pages, sync, sync_data

WRITEBACK_BYTES = 1024 * 1024
"""How much is written before the disk is told to begin with it."""


class Writable(Protocol):
    """A new file that grows at its end. Every method but ``close`` raises ``OSError``."""

    def write(self, data: bytes) -> None: ...

    def sync(self) -> None:
        """Everything written is on disk on return; the name is not yet."""
        ...

    def close(self) -> None: ...


class Overwritable(Protocol):
    """A file whose bytes are replaced where they are. Every method but ``close`` raises ``OSError``."""

    def write_at(self, offset: int, data: bytes) -> None: ...

    def holds(self, offset: int, data: bytes) -> bool:
        """Whether the file still bears the name by which it was opened, and has ``data`` at ``offset``."""
        ...

    def sync(self) -> None:
        """Everything written is on disk on return."""
        ...

    def close(self) -> None: ...


class Readable(Protocol):
    """A file to read; stays readable when its name goes."""

    size_bytes: int

    def read_at(self, offset: int, size_bytes: int) -> bytes:
        """Fewer bytes only at the end of the file. From any thread."""
        ...

    def close(self) -> None: ...


class Files(Protocol):
    """Raises ``OSError`` everywhere; what was written can be read at once, durable or not."""

    def create(self, path: Path) -> Writable:
        """An empty file at ``path``, in the place of any other."""
        ...

    def overwrite(self, path: Path) -> Overwritable:
        """A file that exists."""
        ...

    def open(self, path: Path) -> Readable: ...

    def names(self, directory: Path) -> list[str]: ...

    def rename(self, old: Path, new: Path) -> None: ...

    def unlink(self, path: Path) -> None: ...

    def fsync_directory(self, directory: Path) -> None:
        """Make names in ``directory`` (new, renamed, deleted) durable."""
        ...

    def free_bytes(self, directory: Path) -> int:
        """What an ordinary user may still write."""
        ...


def replace_file(files: Files, path: Path, data: bytes) -> None:
    """A small file's whole content, in one step, durable on return. Raises ``OSError``."""
    part = path.with_suffix(".part")
    file = files.create(part)
    try:
        file.write(data)
        file.sync()
    finally:
        file.close()
    files.rename(part, path)
    files.fsync_directory(path.parent)


def make_directory(files: Files, directory: Path) -> None:
    """``directory``, and whatever is missing above it, durable on return. Raises ``OSError``.

    The name of what is there already is made durable as well: whoever made it may have been killed before that.
    """
    path = [directory, *directory.parents]
    there = next((number for number, each in enumerate(path) if each.exists()), len(path) - 1)
    with suppress(OSError):  # of a parent that is not ours, such as the one above a mounted volume
        files.fsync_directory(path[there].parent)
    for each in reversed(path[:there]):
        try:
            each.mkdir(0o700 if each == directory else 0o777)
        except FileExistsError:
            os.stat(each)  # made by somebody else, or a link that leads nowhere: that is told here
        with suppress(PermissionError):  # who may write there and not read cannot sync it
            files.fsync_directory(each.parent)
    if not directory.is_dir():
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(directory))


def write_all(fd: int, data: bytes) -> None:
    """All of ``data`` at the file's position: a nearly full disk takes a part first, then fails."""
    rest = memoryview(data)
    while rest:
        rest = rest[os.write(fd, rest) :]


def write_all_at(fd: int, offset: int, data: bytes) -> None:
    """The same at ``offset``."""
    done = os.pwrite(fd, data, offset)
    while done < len(data):
        done += os.pwrite(fd, data[done:], offset + done)


def is_named(path: str, status: os.stat_result, directory_fd: int | None = None) -> bool:
    """Whether ``path`` leads to the file or directory of ``status``. Raises ``OSError`` if that cannot be told."""
    try:
        found = os.stat(path, dir_fd=directory_fd)
    except (FileNotFoundError, NotADirectoryError):
        return False
    return found.st_ino == status.st_ino and found.st_dev == status.st_dev


def drop_cache(path: Path) -> None:
    """Let the next read of ``path`` come from the disk and not from memory, where the system offers that."""
    with suppress(OSError), path.open("rb", buffering=0) as file:
        release_pages(file.fileno())


class OsFiles:
    """``Files`` as the operating system has them."""

    def create(self, path: Path) -> Writable:
        return _NewFile(path)

    def overwrite(self, path: Path) -> Overwritable:
        return _OldFile(path)

    def open(self, path: Path) -> Readable:
        return _OpenFile(path)

    def names(self, directory: Path) -> list[str]:
        return os.listdir(directory)

    def rename(self, old: Path, new: Path) -> None:
        os.rename(old, new)

    def unlink(self, path: Path) -> None:
        os.unlink(path)

    def fsync_directory(self, directory: Path) -> None:
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            sync(fd)
        finally:
            os.close(fd)

    def free_bytes(self, directory: Path) -> int:
        disk = os.statvfs(directory)
        return disk.f_bavail * disk.f_frsize


OS_FILES: Files = OsFiles()


class _NewFile:
    """Its pages are handed to the disk while they come. Otherwise all of them would wait for the one fsync at the end,
    and whoever else calls fsync on that disk (the log, every turn) would wait behind them."""

    def __init__(self, path: Path) -> None:
        self._fd = os.open(path, os.O_CREAT | os.O_TRUNC | os.O_WRONLY, 0o600)
        self._size_bytes = self._handed_over_bytes = 0

    def write(self, data: bytes) -> None:
        write_all(self._fd, data)
        self._size_bytes += len(data)
        pending_bytes = self._size_bytes - self._handed_over_bytes
        if pending_bytes >= WRITEBACK_BYTES:
            release_pages(self._fd, self._handed_over_bytes, pending_bytes)
            self._handed_over_bytes = self._size_bytes

    def sync(self) -> None:
        sync(self._fd)

    def close(self) -> None:
        os.close(self._fd)


class _OldFile:
    def __init__(self, path: Path) -> None:
        self._path, self._fd = str(path), os.open(path, os.O_RDWR)
        self._status = os.fstat(self._fd)

    def holds(self, offset: int, data: bytes) -> bool:
        return is_named(self._path, self._status) and os.pread(self._fd, len(data), offset) == data

    def write_at(self, offset: int, data: bytes) -> None:
        write_all_at(self._fd, offset, data)

    def sync(self) -> None:
        sync_data(self._fd)

    def close(self) -> None:
        os.close(self._fd)


class _OpenFile:
    def __init__(self, path: Path) -> None:
        self._file = path.open("rb", buffering=0)
        self.size_bytes = os.fstat(self._file.fileno()).st_size

    def read_at(self, offset: int, size_bytes: int) -> bytes:
        return os.pread(self._file.fileno(), size_bytes, offset)

    def close(self) -> None:
        self._file.close()
