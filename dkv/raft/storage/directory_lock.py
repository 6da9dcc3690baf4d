"""Locks a process's data directory, and ensures that the process writes to no other directory.

While a node runs, the directory's path can start to point to another directory, because a volume is mounted late, a
folder is moved or a link is changed. So the lock keeps the directory open, and ``GuardedFiles`` accesses the files
through that file descriptor.

Invariant: the process stops writing once the path points to another directory, or once another process has locked the
file ``lock``. From then on no file is created, renamed or deleted. After at most ``NAME_CHECK_INTERVAL_S``, commits to
the log fail too. These operations raise ``ForeignFiles``, which stops the node.
"""

import fcntl
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from dkv.errors import ForeignFiles, StartupError
from dkv.raft.storage.data_directory import unusable
from dkv.runtime import linux
from dkv.runtime.files import Files, NameCheckTimer, Overwritable, Readable, Writable, is_named, make_directory

LOCK: Final = "lock"


def open_directory(directory: Path, files: Files) -> DirectoryLock:
    """Make the data directory if it is missing, and lock it. Raises ``StartupError``."""
    try:
        make_directory(files, directory)
    except OSError as error:
        raise unusable(Path(error.filename or directory), error) from error
    except ValueError as error:
        raise StartupError(f"the data directory {str(directory)!r} cannot be used: {error}") from None
    return DirectoryLock(directory)


class DirectoryLock:
    """The lock on a data directory: two ``flock`` locks, held until ``release`` or until the process ends.

    The first lock is on the directory itself, because a user might delete a lock file that looks stale. The second is
    on the file ``lock``, because versions before 0.8 take only the file lock, and because a network file system may be
    unable to lock directories.
    """

    def __init__(self, directory: Path) -> None:
        """Take both locks. Raises ``StartupError``."""
        self.directory = directory
        self._path = str(directory)
        self._holders = 1
        self._one_at_a_time = threading.Lock()
        self._name_check = NameCheckTimer()
        try:
            self._directory_fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        except OSError as error:
            raise unusable(directory, error) from error
        try:
            self._directory_status = os.fstat(self._directory_fd)
            _lock_directory(self._directory_fd)
            self._file_fd, self._file_status = self._lock_file()
        except OSError as error:
            os.close(self._directory_fd)
            if not isinstance(error, BlockingIOError):
                raise unusable(directory / LOCK if os.path.exists(directory / LOCK) else directory, error) from error
            raise StartupError(
                f"the data directory {directory} is in use by another process (pid {self._owner()}): "
                "stop it first, or choose another --data-dir"
            ) from error

    def share(self) -> DirectoryLock:
        """Add one more holder, and return this lock. The directory is unlocked once every holder has released it."""
        with self._one_at_a_time:
            self._holders += 1
        return self

    def release(self) -> None:
        """Drop one holder, and unlock the directory if that was the last. The file ``lock`` stays, because deleting it
        would race with another process that is locking it.
        """
        with self._one_at_a_time:
            self._holders -= 1
            if not self._holders:
                os.close(self._file_fd)
                os.close(self._directory_fd)

    def guard(self, files: Files) -> Files:
        """Wrap ``files`` so that they change only this directory, and only while the lock is held."""
        return GuardedFiles(files, self, linux.path_of_descriptor(self._directory_fd) or self.directory)

    def check(self) -> None:
        """Raise ``ForeignFiles`` if the path points to another directory, or another process has the lock. Thread-safe.

        If the file ``lock`` was merely deleted, it is created and locked again. Any other ``OSError`` is ignored,
        because it does not show that the lock was lost. The caller's next write will report such an error.
        """
        directory = self._path
        try:
            if not is_named(directory, self._directory_status):
                raise ForeignFiles(
                    f"the data directory {directory} was covered by a mount, moved, deleted or swapped while this "
                    "node ran. The directory now at that path was not changed; all acknowledged writes are in the "
                    "original one. Put the original back, and start the node again"
                )
            if not is_named(LOCK, self._file_status, self._directory_fd):
                self._lock_file_again()
        except BlockingIOError:
            raise ForeignFiles(
                f"{self.directory / LOCK} was deleted or replaced, and another process (pid {self._owner()}) has taken "
                "it. Two processes in one directory would destroy its log, so this one writes nothing more. Let only "
                "one run"
            ) from None
        except OSError:
            return

    def check_if_due(self) -> None:
        """Like ``check``, but at most once in ``NAME_CHECK_INTERVAL_S``. For writes to files that are open already."""
        if self._name_check.is_due():
            self.check()
            self._name_check.passed()

    def _lock_file_again(self) -> None:
        with self._one_at_a_time:
            if self._holders and not is_named(LOCK, self._file_status, self._directory_fd):
                former_fd = self._file_fd
                self._file_fd, self._file_status = self._lock_file()
                os.close(former_fd)

    def _lock_file(self) -> tuple[int, os.stat_result]:
        """Open and lock ``lock``. Raises ``BlockingIOError`` if another process holds it, or another ``OSError``."""
        fd = os.open(LOCK, os.O_CREAT | os.O_RDWR, 0o600, dir_fd=self._directory_fd)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            with suppress(OSError):  # The pid only improves another process's error message.
                os.ftruncate(fd, 0)
                os.pwrite(fd, f"{os.getpid()}\n".encode("ascii"), 0)
            return fd, os.fstat(fd)
        except OSError:
            os.close(fd)
            raise

    def _owner(self) -> str:
        with suppress(OSError), open(self.directory / LOCK, "rb") as file:
            return file.read(32).decode("ascii", "replace").strip() or "unknown"
        return "unknown"


def _lock_directory(fd: int) -> None:
    """Lock the directory, if its file system allows that. Raises ``BlockingIOError`` if it is locked already."""
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise
    except OSError:
        return


class GuardedFiles:
    """A wrapper of ``Files`` that checks the data directory's lock before each change, and writes only there.

    Files are accessed under ``base``, a path in ``/proc`` that names the locked directory by its file descriptor. So a
    change reaches the right directory even if a volume is mounted over it just after the check. On a system without
    ``/proc``, ``base`` is the directory's ordinary path, and the check is the only protection.
    """

    def __init__(self, files: Files, lock: DirectoryLock, base: Path) -> None:
        self._files = files
        self._lock = lock
        self._base = base

    def create(self, path: Path) -> Writable:
        self._lock.check()
        with self._reaching(path) as reached:
            return self._files.create(reached)

    def overwrite(self, path: Path) -> Overwritable:
        self._lock.check()
        with self._reaching(path) as reached:
            return self._files.overwrite(reached)

    def open(self, path: Path) -> Readable:
        with self._reaching(path) as reached:
            return self._files.open(reached)

    def names(self, directory: Path) -> list[str]:
        with self._reaching(directory) as reached:
            return self._files.names(reached)

    def rename(self, old: Path, new: Path) -> None:
        self._lock.check()
        with self._reaching(old) as reached_old, self._reaching(new) as reached_new:
            self._files.rename(reached_old, reached_new)

    def unlink(self, path: Path) -> None:
        self._lock.check()
        with self._reaching(path) as reached:
            self._files.unlink(reached)

    def fsync_directory(self, directory: Path) -> None:
        with self._reaching(directory) as reached:
            self._files.fsync_directory(reached)

    def free_bytes(self, directory: Path) -> int:
        with self._reaching(directory) as reached:
            return self._files.free_bytes(reached)

    @contextmanager
    def _reaching(self, path: Path) -> Iterator[Path]:
        """Yield the equivalent of ``path`` under ``base``, the path to the locked directory through its descriptor.

        An ``OSError`` from the block is changed to name the original ``path``, which the user knows.
        """
        directory = self._lock.directory
        reached = self._base if path == directory else self._base / path.relative_to(directory)
        try:
            yield reached
        except OSError as error:
            for field in ("filename", "filename2"):
                if getattr(error, field) in (reached, str(reached)):
                    setattr(error, field, str(path))
            raise
