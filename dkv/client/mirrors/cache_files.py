"""Reads, locks and replaces the files of a mirror's cache, in a folder that other users may share.

Invariants:

- A file counts only if this user, root or the folder's owner owns it, and not everyone may write it. Kubernetes makes
  files writable for their group, and an image may bring a cache that root owns.
- A file that dkv did not write, or that this user cannot read, is never overwritten.
- Root's cache may have secrets, so it stays root's, unless it replaces one of the folder's owner. Root gives folders
  and the lock to the folder's owner, whose service could not save otherwise. In a folder of root's, it leaves another
  user's file alone, which that user could not replace in turn.

Files are opened by ``open`` and used by their methods. pyfakefs replaces those, and its descriptors are not real ones.
"""

import errno
import fcntl
import io
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import FileIO
from typing import Final, Literal

from dkv.client import forks
from dkv.client.logs import log_warning
from dkv.runtime import linux

MAGIC: Final = b"dkv mirror 1\n"

LINKS_MAX: Final = 40
"""The most links that lead to a cache. Linux follows no more either."""

_ROOT: Final = 0


class NotOurs(ValueError):
    """The file was not written by a mirror."""


class Untrusted(ValueError):
    """Another user may have written the file."""


def follow_links(path: str) -> str:
    """Return the path without links. Raises ``Untrusted`` if the file is reached through another user's link."""
    for _ in range(LINKS_MAX):
        folder, name = os.path.split(path)
        path = os.path.join(os.path.realpath(folder), name)
        if not os.path.islink(path):
            return os.path.normpath(path)
        _check_owner(path, os.lstat(path))
        path = os.path.join(os.path.dirname(path), os.readlink(path))
    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))


def read(path: str) -> bytes:
    """Return the content of a mirror's file, or nothing if it is missing. Raises ``NotOurs`` and ``Untrusted``."""
    with suppress(FileNotFoundError), _open_ours(path) as file:
        found = os.fstat(file.fileno())
        _check_owner(path, found)
        if found.st_mode & stat.S_IWOTH:
            raise Untrusted(f"every user may write {os.path.basename(path)}")
        return file.read()
    return b""


def check_replaceable(path: str) -> None:
    """Raise ``NotOurs`` unless the file is missing, or begins as a mirror's does. An unreadable one is renamed.

    Raises ``Untrusted`` if root would take the file from another user.
    """
    try:
        _open_ours(path).close()
        if os.geteuid() == _owner_of_folder(path) == _ROOT:
            _check_owner(path, os.lstat(path))
    except FileNotFoundError:
        pass
    except PermissionError:
        if not _rename_unreadable(path):
            raise


def make_folder(path: str) -> None:
    """Create a folder and those above it. Root gives each to the owner of the folder in which it is created."""
    if os.path.isdir(path):
        return
    make_folder(os.path.dirname(path))
    with suppress(FileExistsError):
        os.mkdir(path)
        _give_new_folder_away(path)


@contextmanager
def locked(path: str) -> Iterator[None]:
    """Hold the lock of the cache at ``path``. Raises ``BlockingIOError`` while another process has it."""
    with forks.open_unshared(lambda: _open_lock(f"{path}.dkv-lock")) as file:
        _give_to_folders_owner(file, f"{path}.dkv-lock")
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        try:
            _remove_part(path)  # A process has died while it saved.
            yield
        finally:
            fcntl.flock(file, fcntl.LOCK_UN)  # Closing is not enough if a child was forked without the hooks.


def replace(path: str, content: bytes, suffix: str = "") -> None:
    """Under the lock of ``path``, write ``path + suffix`` whole. Only its user can read it, as it may have secrets."""
    check_replaceable(path + suffix)
    left = memoryview(content)
    try:
        with _open(_part_of(path), "wb", os.O_WRONLY | os.O_CREAT | os.O_EXCL) as file:
            if _is_folder_owners(path):
                _give_to_folders_owner(file, _part_of(path))
            while left:  # Unbuffered, since a forked child would write a buffer a second time.
                left = left[file.write(left) :]
            linux.sync(file.fileno())
        os.replace(_part_of(path), path + suffix)
    except OSError:
        _remove_part(path)  # It would keep a full disk full.
        raise


def _part_of(path: str) -> str:
    return f"{path}.dkv-new"


def _remove_part(path: str) -> None:
    with suppress(FileNotFoundError):
        os.unlink(_part_of(path))


def _open(path: str, mode: Literal["rb", "wb", "r+b"], flags: int) -> FileIO:
    # ``io.open`` is the same function, but a test's mock of ``open`` leaves it alone.
    return io.open(path, mode, buffering=0, opener=lambda name, _: os.open(name, flags, 0o600))  # noqa: UP020


def _open_ours(path: str) -> FileIO:
    """Open a file that begins as a mirror's does, or is empty, as after ``mktemp``. Raises ``NotOurs``."""
    if not stat.S_ISREG(os.lstat(path).st_mode):
        raise NotOurs(f"{os.path.basename(path)} is not a regular file")
    file = _open(path, "rb", os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        if not MAGIC.startswith(file.read(len(MAGIC))):
            raise NotOurs(f"dkv did not write {os.path.basename(path)}")
        file.seek(0)
    except BaseException:
        file.close()
        raise
    return file


def _open_lock(path: str) -> FileIO:
    flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW
    try:
        return _open(path, "r+b", flags)
    except PermissionError:
        if not _rename_unreadable(path):
            raise
    return _open(path, "r+b", flags)


def _rename_unreadable(path: str) -> bool:
    """Rename a file that this user cannot open, if the folder is this user's. Return whether it is."""
    if _owner_of_folder(path) != os.geteuid():
        return False
    with suppress(FileNotFoundError):
        found = os.lstat(path)
        if not os.access(path, os.R_OK | os.W_OK, effective_ids=True):  # Another worker may have replaced it.
            kept = f"{path}.dkv-unreadable-{found.st_ino}"  # No other file that exists has this number.
            os.rename(path, kept)
            log_warning(f"dkv: this user cannot open {path}, so it was renamed to {kept}. It can be deleted.")
    return True


def _check_owner(path: str, found: os.stat_result) -> None:
    if found.st_uid not in (os.geteuid(), _ROOT, _owner_of_folder(path)):
        raise Untrusted(f"{os.path.basename(path)} belongs to user {found.st_uid}, who does not own its folder")


def _owner_of_folder(path: str) -> int:
    return os.stat(os.path.dirname(path)).st_uid


def _is_folder_owners(path: str) -> bool:
    with suppress(FileNotFoundError):
        return os.lstat(path).st_uid == _owner_of_folder(path)
    return False


def _give_new_folder_away(path: str) -> None:
    """As root, give a new folder away. One with content may have been put in its place, and stays."""
    folder = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        if os.geteuid() == _ROOT and not os.listdir(folder):
            _give_away(folder, path)
    finally:
        os.close(folder)


def _give_to_folders_owner(file: FileIO, path: str) -> None:
    """As root, give a new file or a lock file away. A file with content or a second name may be anyone's, and stays."""
    found = os.fstat(file.fileno())
    if os.geteuid() == found.st_uid == _ROOT and found.st_nlink == 1 and not found.st_size:
        _give_away(file.fileno(), path)


def _give_away(descriptor: int, path: str) -> None:
    """Root may lack the right to do that, or to use the file afterwards, as in a container. It then keeps the file."""
    with suppress(OSError):
        os.chown(descriptor, _owner_of_folder(path), -1)
        if not os.access(path, os.R_OK | os.W_OK, effective_ids=True):
            os.chown(descriptor, _ROOT, -1)
