"""Defines ``Files``, the interface through which a node writes its log, its checkpoints and its small files.

``OS_FILES`` implements it with the operating system's calls. Tests use ``dkv.faults.disk`` instead, to simulate a disk
that loses power, fills up or fails. Invariant: bytes are durable after ``sync``, new and changed names are durable
after ``fsync_directory``, and nothing else is durable.
"""

import errno
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from mypy_extensions import mypyc_attr

from dkv.runtime.linux import release_pages, sync, sync_data

WRITEBACK_BYTES = 1024 * 1024
"""How many bytes are appended to a new file before the kernel is asked to start writing them to the disk."""

NAME_CHECK_INTERVAL_S = 0.02
"""How often the log's commits check that the open log files have not been renamed, deleted or replaced.

A check in every commit would reduce a single client's write throughput by a tenth. Checking late is safe, because
commits write through file descriptors, and so never modify another file that now has the same name. The effect is the
same as if the file had been renamed up to ``NAME_CHECK_INTERVAL_S`` later.
"""


class Writable(Protocol):
    """A new file that is only appended to. Every method but ``close`` may raise ``OSError``."""

    def write(self, data: bytes) -> None: ...

    def sync(self) -> None:
        """Make the written bytes durable. The file's name needs ``fsync_directory`` as well."""
        ...

    def close(self) -> None: ...


class Overwritable(Protocol):
    """An existing file that is overwritten in place. Every method but ``close`` may raise ``OSError``."""

    def write_at(self, offset: int, data: bytes) -> None: ...

    def holds(self, offset: int, data: bytes) -> bool:
        """Return whether the file has ``data`` at ``offset``, and can still be found under its path.

        The path is checked at most every ``NAME_CHECK_INTERVAL_S``.
        """
        ...

    def sync(self) -> None:
        """Make the written bytes durable."""
        ...

    def close(self) -> None: ...


class Readable(Protocol):
    """A file open for reading. It stays readable after it is deleted or renamed."""

    size_bytes: int

    def read_at(self, offset: int, size_bytes: int) -> bytes:
        """Read from ``offset``. The result is short only at the end of the file. Thread-safe."""
        ...

    def close(self) -> None: ...


class Files(Protocol):
    """File system operations, all of which may raise ``OSError``. Written data is readable before it is durable."""

    def create(self, path: Path) -> Writable:
        """Create an empty file, replacing any file of that name."""
        ...

    def overwrite(self, path: Path) -> Overwritable:
        """Open an existing file for writing in place."""
        ...

    def open(self, path: Path) -> Readable: ...

    def names(self, directory: Path) -> list[str]: ...

    def rename(self, old: Path, new: Path) -> None: ...

    def unlink(self, path: Path) -> None: ...

    def fsync_directory(self, directory: Path) -> None:
        """Make names in ``directory`` (new, renamed, deleted) durable."""
        ...

    def free_bytes(self, directory: Path) -> int:
        """Return the free space that is available to an unprivileged user."""
        ...


def replace_file(files: Files, path: Path, data: bytes) -> None:
    """Replace a small file atomically and durably. Raises ``OSError``."""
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
    """Create ``directory`` and its missing parents, durably. Raises ``OSError``.

    The creation of the deepest directory that already exists is made durable too, by syncing its parent. An earlier
    process may have created that directory and been killed before the sync.
    """
    path = [directory, *directory.parents]
    there = next((number for number, each in enumerate(path) if each.exists()), len(path) - 1)
    with suppress(OSError):  # The parent may not be ours, as above a mounted volume.
        files.fsync_directory(path[there].parent)
    for each in reversed(path[:there]):
        try:
            each.mkdir(0o700 if each == directory else 0o777)
        except FileExistsError:
            os.stat(each)  # Another process made it. This raises if it is a dangling link.
        with suppress(PermissionError):  # A parent that is writable but not readable cannot be synced.
            files.fsync_directory(each.parent)
    if not directory.is_dir():
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(directory))


def write_all(fd: int, data: bytes) -> None:
    """Write all of ``data``, continuing after short writes.

    A nearly full disk accepts a part of the data, and fails only at the next write.
    """
    rest = memoryview(data)
    while rest:
        rest = rest[os.write(fd, rest) :]


def write_all_at(fd: int, offset: int, data: bytes) -> None:
    """Like ``write_all``, but at ``offset``."""
    done = os.pwrite(fd, data, offset)
    while done < len(data):
        done += os.pwrite(fd, data[done:], offset + done)


def is_named(path: str, status: os.stat_result, directory_fd: int | None = None) -> bool:
    """Return whether ``path`` leads to the inode that ``status`` describes. Raises ``OSError`` if ``stat`` fails."""
    try:
        found = os.stat(path, dir_fd=directory_fd)
    except FileNotFoundError, NotADirectoryError:
        return False
    return found.st_ino == status.st_ino and found.st_dev == status.st_dev


class NameCheckTimer:
    """A timer that says when to check again that an open file has not been renamed, deleted or replaced.

    A check is due at most once per ``NAME_CHECK_INTERVAL_S``.
    """

    def __init__(self) -> None:
        self._passed_at = float("-inf")

    def is_due(self) -> bool:
        return time.monotonic() - self._passed_at >= NAME_CHECK_INTERVAL_S

    def passed(self) -> None:
        self._passed_at = time.monotonic()


def drop_cache(path: Path) -> None:
    """Drop the file from the page cache, where the system supports that, so that the next read comes from the disk."""
    with suppress(OSError), path.open("rb", buffering=0) as file:
        release_pages(file.fileno())


@mypyc_attr(allow_interpreted_subclasses=True)  # Tests override single operations.
class OsFiles:
    """Implements ``Files`` with the operating system's calls."""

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
    """A ``Writable`` that starts writeback while it grows.

    Otherwise all pages would wait for the final fsync, and the log's fsyncs on the same disk would queue behind them.
    """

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
        self._path = str(path)
        self._fd = os.open(path, os.O_RDWR)
        self._status = os.fstat(self._fd)
        self._name_check = NameCheckTimer()

    def holds(self, offset: int, data: bytes) -> bool:
        if self._name_check.is_due():
            if not is_named(self._path, self._status):
                return False
            self._name_check.passed()
        return os.pread(self._fd, len(data), offset) == data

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
