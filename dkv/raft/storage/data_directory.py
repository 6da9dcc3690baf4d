"""Helpers for writing into the node's data directory, and the translation of failed writes into dkv's errors.

Invariant: the node survives a full disk and a lack of file descriptors (``DiskFull``: nothing happened, try again
later). Any other failure of a write or an fsync leaves unknown bytes on the disk, and ends the process
(``FatalError``).
"""

import errno
import os
import pwd
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from dkv.errors import FatalError, StartupError
from dkv.raft.contracts import DiskFull
from dkv.runtime.files import Files

RESERVE_BYTES_MAX = 64 * 1024 * 1024
RESERVE_SHARE = 0.05
"""The size of the disk's *reserve*, as a fraction of the disk's size.

Clients' writes are refused when less than the reserve is free, so that Raft's terms and votes can still be recorded.
The reserve is at most ``RESERVE_BYTES_MAX``, which is ten times the amount by which the log's files grow in one step.
"""

NO_ROOM = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
"""Disk full, quota used up, file size limit reached: the errors that end when space is freed."""


NO_DESCRIPTOR = frozenset({errno.EMFILE, errno.ENFILE})
"""The errors that mean that the process or the system has reached its limit of open files. They are temporary."""


UNREADABLE = frozenset({errno.EIO, errno.EBADMSG})
"""The read errors that mean damaged data: a bad sector, or a failed checksum of the file system."""


def disk_full(path: Path) -> DiskFull:
    """Return the ``DiskFull`` error that says what could not be written, and what to do."""
    return DiskFull(f"no room on the disk for {path}: nothing stored so far is harmed; make room to resume")


def passing(path: Path, error: OSError) -> DiskFull | None:
    """Return ``error`` as ``DiskFull`` if it is temporary, and otherwise None."""
    if error.errno in NO_ROOM:
        return disk_full(path)
    if error.errno in NO_DESCRIPTOR:
        return DiskFull(f"{path}: {error.strerror}; nothing stored so far is harmed, and it is tried again")
    return None


def disk_error(path: Path, error: OSError) -> DiskFull | FatalError:
    """Translate the error of a failed write to ``path``."""
    return passing(path, error) or FatalError(
        f"writing {path} failed ({error}): the disk's contents are unknown until they are reread"
    )


@contextmanager
def disk_errors(path: Path) -> Iterator[None]:
    """Translate an ``OSError`` while writing ``path`` into ``DiskFull`` or ``FatalError``."""
    try:
        yield
    except OSError as error:
        raise disk_error(path, error) from error


class PartFile:
    """A file that is written under a temporary name, and renamed once it is complete and durable.

    It is open for writing at ``path`` until ``rename`` or ``abort``, and any error aborts it. Every method raises
    ``DiskFull``, or ``FatalError`` for any other failure of the disk.
    """

    def __init__(self, path: Path, files: Files) -> None:
        self.path = path
        self._files = files
        with disk_errors(path):
            self._file = files.create(path)
        self._is_open = True

    def write(self, data: bytes) -> None:
        """Append ``data``."""
        with self._aborting():
            self._file.write(data)

    def sync(self) -> None:
        """Flush the content to disk. The file's name is not durable yet."""
        with self._aborting():
            self._file.sync()

    def rename(self, path: Path) -> None:
        """Give the file its final name, durably, and close it. Call only after ``sync``."""
        with self._aborting():
            self._files.rename(self.path, path)
            self._files.fsync_directory(path.parent)
        self._close()

    def abort(self) -> None:
        """Remove and close the file. Does nothing after ``rename`` or another ``abort``."""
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
    """Return the free space below which writes should be refused."""
    disk = os.statvfs(directory)
    return min(RESERVE_BYTES_MAX, int(disk.f_blocks * disk.f_frsize * RESERVE_SHARE))


def unusable(path: Path, error: OSError) -> StartupError:
    """Return the error that says why the node cannot use ``path``, with owner and mode if permission was denied."""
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
    """Raise ``StartupError`` if the data directory exists and this process lacks a permission that it needs there.

    The check tries to open the files. It runs before the rest of the program is imported, and before the node contacts
    any peer. Without the check, a file that belongs to another user (say, after dkv was run as root) would cause an
    error later, while the node is serving.
    """
    probe = directory / "access.probe"
    _try_open(directory, probe, os.O_CREAT | os.O_WRONLY)
    probe.unlink(missing_ok=True)
    for name in ("lock", "log.db", "log.db-wal", "journal"):
        _try_open(directory / name, directory / name, os.O_RDWR)
    for path in (*directory.glob("checkpoint-*"), *directory.glob("segment-*")):
        _try_open(path, path, os.O_RDONLY)


def _try_open(shown_path: Path, path: Path, flags: int) -> None:
    try:
        os.close(os.open(path, flags, 0o600))
    except FileNotFoundError:
        pass
    except OSError as error:
        if error.errno not in NO_ROOM:  # a node with a full disk starts, and waits for room
            raise unusable(shown_path, error) from error
