"""Writing into the node's data directory, and what a failed write means.

Invariant: a full disk is a state to live with (``DiskFull``: nothing happened, try again later), and so is a lack of
file descriptors; any other failure of a write or an fsync leaves unknown bytes on the disk and ends the process
(``FatalError``).
"""

from __future__ import annotations

import errno
import os
import pwd
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from dkv.errors import FatalError, StartupError
from dkv.raft.contracts import DiskFull
from dkv.runtime import linux
from dkv.runtime.files import Files, write_all

RESERVE_BYTES_MAX = 64 * 1024 * 1024
RESERVE_SHARE = 0.05
"""Writes are refused while some room is left, so that terms and votes can still be recorded: 64 MiB is ten
times what the log's files grow by at once; a small disk gives a share instead."""

NO_ROOM = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
"""Disk full, quota used up, file size limit reached: errors that pass when somebody makes room."""


NO_DESCRIPTOR = frozenset({errno.EMFILE, errno.ENFILE})
"""This process, or the whole system, has as many files open as it may: that passes as well."""


UNREADABLE = frozenset({errno.EIO, errno.EBADMSG})
"""A bad sector, or a checksum of the file system that fails: to read so is to find damage."""


def disk_full(path: Path) -> DiskFull:
    """For people: what could not be written, and what to do."""
    return DiskFull(f"no room on the disk for {path}: nothing stored so far is harmed; make room, and it goes on")


def passing(path: Path, error: OSError) -> DiskFull | None:
    """``error`` as one to live with, if it is one."""
    if error.errno in NO_ROOM:
        return disk_full(path)
    if error.errno in NO_DESCRIPTOR:
        return DiskFull(f"{path}: {error.strerror}; nothing stored so far is harmed, and it is tried again")
    return None


def disk_error(path: Path, error: OSError) -> DiskFull | FatalError:
    """What it means that writing ``path`` failed."""
    return passing(path, error) or FatalError(
        f"writing {path} failed ({error}): nobody knows what is on disk until it is read again"
    )


@contextmanager
def disk_errors(path: Path) -> Iterator[None]:
    """``OSError`` while writing ``path`` → ``DiskFull`` or ``FatalError``."""
    try:
        yield
    except OSError as error:
        raise disk_error(path, error) from error


class PartFile:
    """A file in the making, under a name that nobody looks for until it is complete and durable.

    It is open for writing at ``path`` until ``rename`` or ``abort``; any error aborts it. Every method raises
    ``DiskFull``, or ``FatalError`` for any other failure of the disk.
    """

    def __init__(self, path: Path, files: Files) -> None:
        self.path = path
        self._files = files
        with disk_errors(path):
            self._file = files.create(path)
        self._is_open = True

    def write(self, data: bytes) -> None:
        """Add ``data``."""
        with self._aborting():
            self._file.write(data)

    def sync(self) -> None:
        """Everything written is on disk on return; the name is not yet."""
        with self._aborting():
            self._file.sync()

    def rename(self, path: Path) -> None:
        """The end: give it its name, for good on return. Only after ``sync``."""
        with self._aborting():
            self._files.rename(self.path, path)
            self._files.fsync_directory(path.parent)
        self._close()

    def abort(self) -> None:
        """The other end: remove it. Harmless when it has ended already."""
        if self._is_open:
            with suppress(FileNotFoundError):
                self._files.unlink(self.path)
            self._close()

    def _close(self) -> None:
        self._is_open = False
        self._file.close()

    @contextmanager
    def _aborting(self) -> Iterator[None]:
        try:
            with disk_errors(self.path):
                yield
        except BaseException:
            self.abort()
            raise


def default_reserve_bytes(directory: Path) -> int:
    """The room below which writes should be refused."""
    disk = os.statvfs(directory)
    return min(RESERVE_BYTES_MAX, int(disk.f_blocks * disk.f_frsize * RESERVE_SHARE))


def has_room(directory: Path, offset: int, size_bytes: int) -> bool:
    """Try it: can a file of this directory have ``size_bytes`` at ``offset``? For errors that name no cause.

    The file is sparse up to ``offset``: it meets the size limit of the file that failed and costs only its
    tail.
    """
    probe = directory / "room.probe"
    fd = os.open(probe, os.O_CREAT | os.O_WRONLY | os.O_TRUNC, 0o600)
    try:
        os.lseek(fd, offset, os.SEEK_SET)
        write_all(fd, bytes(size_bytes))
        linux.sync(fd)
    except OSError as error:
        return error.errno not in NO_ROOM
    finally:
        os.close(fd)
        with suppress(FileNotFoundError):
            probe.unlink()
    return True


def unusable(path: Path, error: OSError) -> StartupError:
    """For people: what keeps a node from using ``path``, and whose fault it is where that is known."""
    text = f"{path}: {error.strerror}"
    if error.errno not in (errno.EACCES, errno.EPERM):
        return StartupError(f"{text}. The node cannot keep its data there; nothing was changed.")
    with suppress(OSError):
        status = path.stat()
        text += f" (it belongs to {_user(status.st_uid)}, {stat.filemode(status.st_mode)})"
    return StartupError(
        f"{text}. The node runs as {_user(os.geteuid())} and must be able to read and write it; nothing was changed."
    )


def _user(number: int) -> str:
    try:
        return pwd.getpwuid(number).pw_name
    except KeyError:
        return f"user {number}"


def check_access(directory: Path) -> None:
    """Whether this process may do in its data directory what it will do there, if there is one already. Raises
    ``StartupError``.

    Asked by trying, before the rest of the program is imported and anybody hears of this node: a file that belongs to
    somebody else (dkv ran as root once) would else be met in the middle of its work. Not while this process has the log
    open: to close a file gives up SQLite's locks on it.
    """
    probe = directory / "access.probe"
    _try_open(directory, probe, os.O_CREAT | os.O_WRONLY)
    probe.unlink(missing_ok=True)
    for name in ("lock", "log.db", "log.db-wal", "journal"):
        _try_open(directory / name, directory / name, os.O_RDWR)
    for path in (*directory.glob("checkpoint-*"), *directory.glob("segment-*")):
        _try_open(path, path, os.O_RDONLY)


def _try_open(told: Path, path: Path, flags: int) -> None:
    try:
        os.close(os.open(path, flags, 0o600))
    except FileNotFoundError:
        pass
    except OSError as error:
        if error.errno not in NO_ROOM:  # a node with a full disk starts, and waits for room
            raise unusable(told, error) from error
