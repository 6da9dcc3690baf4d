"""``Session`` answers the kernel's FUSE requests with the operations of a ``Disk``.

The kernel identifies files by inode, and so does this module. libfuse's Python bindings are not used because they
identify files by path. That gives two hard links separate page caches and locks, and fails the ``open`` of a file that
is being replaced. The structures are those of ``linux/fuse.h``, version 7.31.

Invariant: requests are served one at a time, so each is atomic for the program that uses the disk. Only flushes wait in
other threads.
"""

import errno
import itertools
import os
import stat
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from dkv_harness.faults.disk.operations import Disk, error_of, file_of

MAJOR = 7
MINOR = 31
WRITE_BYTES_MAX = 128 << 10
"""The largest write that the kernel sends in one request, unless it is configured for more."""
FEATURES = 1 << 0 | 1 << 5
"""The FUSE features that are enabled: ASYNC_READ and BIG_WRITES.

ASYNC_DIO must stay off. If it were on, the kernel would not request a flush after an asynchronous write with O_DSYNC.
"""
ROOT = 1
NO_REPLACE = 1
EXCHANGE = 2
SET_MODE, SET_USER, SET_GROUP, SET_SIZE, SET_ATIME, SET_MTIME, _, ATIME_NOW, MTIME_NOW = (1 << bit for bit in range(9))
BILLION = 10**9

_REQUEST = struct.Struct("=IIQQIIII")
_REPLY = struct.Struct("=IiQ")
_ATTRIBUTES = struct.Struct("=QQQqqqIIIIIIIIII")
_SET = struct.Struct("=I4x8xQ8xqq8xII4xI4xII4x")
_TRANSFER = struct.Struct("=QQI20x")
_ENTRY = struct.Struct("=QQII")


@dataclass(frozen=True, slots=True)
class Request:
    """One FUSE request, with the id ``number``.

    ``node`` is the FUSE node id of the file concerned. If ``body`` holds a file name, ``node`` is the id of the folder
    that contains that name.
    """

    number: int
    node: int
    owner: tuple[int, int]
    """The caller's user and group."""
    body: bytes

    def fields(self, layout: str) -> tuple[int, ...]:
        return struct.unpack_from(f"={layout}", self.body)

    def names(self, offset: int = 0) -> list[str]:
        return [os.fsdecode(name) for name in self.body[offset:].split(b"\0")]


@dataclass(slots=True)
class _Node:
    """A FUSE node: a file that the kernel has looked up.

    ``handle`` is an open descriptor of the real file. It stays valid across renames, and prevents reuse of the inode.
    """

    handle: int
    key: tuple[int, int]
    """Identifies the file: the number of simulated power losses before its first lookup, and its inode number."""
    lookups: int = 0


class Session:
    """Serves one FUSE mount, reading its requests from the descriptor ``device``.

    ``root`` is a descriptor of the disk's real folder. ``later`` runs a flush in another thread.

    The kernel is told not to cache names or attributes, because the testbed changes files without going through the
    mount. After a power loss every file gets a new FUSE node, so none of the kernel's cached pages survive either.
    """

    def __init__(self, device: int, disk: Disk, root: int, later: Callable[[Callable[[], None]], None]) -> None:
        self._device = device
        self._disk = disk
        self._later = later
        self._nodes = {ROOT: _Node(root, (0, 0))}
        self._by_key: dict[tuple[int, int], int] = {}
        self._listings: dict[int, list[tuple[bytes, os.stat_result]]] = {}
        """For each open folder, by its descriptor, the entries that it had when it was last read from the start."""
        self._numbers = itertools.count(ROOT + 1)
        self._handlers: dict[int, Callable[[Request], bytes | None]] = {
            1: self._lookup,
            2: self._forget,
            3: self._getattr,
            4: self._setattr,
            5: self._readlink,
            6: self._symlink,
            8: self._mknod,
            9: self._mkdir,
            10: self._remove,
            11: self._remove,
            12: self._rename,
            13: self._link,
            14: self._open,
            15: self._read,
            16: self._write,
            17: self._statfs,
            18: self._release,
            20: self._fsync,
            26: self._init,
            27: self._opendir,
            28: self._readdir,
            29: self._releasedir,
            30: self._fsync,
            35: self._create,
            36: self._interrupt,
            39: self._ioctl,
            42: self._batch_forget,
            43: self._fallocate,
            45: self._rename2,
        }
        """The handler of each opcode. A handler returns its reply, or None if there is none or it is sent later."""

    def serve(self) -> None:
        """Answer requests until the file system is unmounted. An exception means a bug in the testbed's disk."""
        while True:
            try:
                data = os.read(self._device, 2 * WRITE_BYTES_MAX)
            except OSError as error:
                if error.errno == errno.ENODEV:
                    return
                raise
            _, opcode, number, node, user, group, _, _ = _REQUEST.unpack_from(data)
            request = Request(number, node, (user, group), data[_REQUEST.size :])
            self._answer(request, self._handlers.get(opcode, _refuse))

    def _answer(self, request: Request, handler: Callable[[Request], bytes | None]) -> None:
        try:
            reply = handler(request)
            number = 0
        except OSError as error:
            reply = b""
            number = error.errno or errno.EIO
        if reply is not None:
            with suppress(FileNotFoundError):  # The caller was killed, and the kernel has dropped the request.
                os.write(self._device, _REPLY.pack(_REPLY.size + len(reply), -number, request.number) + reply)

    def _init(self, request: Request) -> bytes:
        _, _, ahead_bytes, offered = request.fields("IIII")
        return struct.pack("=IIII4xII36x", MAJOR, MINOR, ahead_bytes, offered & FEATURES, WRITE_BYTES_MAX, 1)

    def _interrupt(self, _: Request) -> None:
        """Ignore the interrupt: as on a real disk, a signal does not end the wait for a flush."""

    def _ioctl(self, _: Request) -> bytes:
        raise error_of(errno.ENOTTY)

    def _statfs(self, _: Request) -> bytes:
        return struct.pack("=QQQQQIII28x", *self._disk.statfs())

    # ---- Nodes and their attributes

    def _handle(self, node: int) -> int:
        return self._nodes[node].handle

    def _path(self, folder: int, name: str) -> str:
        if (path := self._disk.path_of(self._handle(folder))) is None:
            raise error_of(errno.ENOENT)
        return f"{path}/{name}"

    def _entry(self, path: str) -> bytes:
        """Return the lookup reply for this path, and count one more lookup of its node."""
        handle = self._disk.handle(path)
        key = (self._disk.power_losses, os.fstat(handle).st_ino)
        if (number := self._by_key.get(key)) is None:
            number = self._by_key[key] = next(self._numbers)
            self._nodes[number] = _Node(handle, key)
        else:  # Keep the new handle: of several hard links, the one that was used last is the likeliest to still exist.
            os.close(self._nodes[number].handle)
            self._nodes[number].handle = handle
        self._nodes[number].lookups += 1
        return struct.pack("=Q32x", number) + self._attributes(handle)

    def _attributes(self, handle: int) -> bytes:
        found, links = self._disk.stat(handle)
        times = [divmod(time_ns, BILLION) for time_ns in (found.st_atime_ns, found.st_mtime_ns, found.st_ctime_ns)]
        return _ATTRIBUTES.pack(
            *(found.st_ino, found.st_size, found.st_blocks),
            *(seconds for seconds, _ in times),
            *(rest_ns for _, rest_ns in times),
            *(found.st_mode, links, found.st_uid, found.st_gid, found.st_rdev, found.st_blksize, 0),
        )

    def _lookup(self, request: Request) -> bytes:
        return self._entry(self._path(request.node, request.names()[0]))

    def _forget(self, request: Request) -> None:
        self._drop(request.node, *request.fields("Q"))

    def _batch_forget(self, request: Request) -> None:
        for number, lookups in struct.iter_unpack("=QQ", request.body[8:]):
            self._drop(number, lookups)

    def _drop(self, number: int, lookups: int) -> None:
        node = self._nodes[number]
        node.lookups -= lookups
        if node.lookups <= 0 and number != ROOT:
            del self._nodes[number], self._by_key[node.key]
            os.close(node.handle)

    def _getattr(self, request: Request) -> bytes:
        return bytes(16) + self._attributes(self._handle(request.node))

    def _setattr(self, request: Request) -> bytes:
        asked, size_bytes, atime_s, mtime_s, atime_ns, mtime_ns, mode, user, group = _SET.unpack_from(request.body)
        file = file_of(handle := self._handle(request.node))
        if asked & SET_SIZE:
            self._disk.truncate(handle, size_bytes)
        if asked & (SET_USER | SET_GROUP):
            os.chown(file, user if asked & SET_USER else -1, group if asked & SET_GROUP else -1)
        if asked & SET_MODE:
            os.chmod(file, stat.S_IMODE(mode))
        if asked & (SET_ATIME | SET_MTIME):
            found = os.fstat(handle)
            now_ns = time.time_ns()
            accessed_ns = now_ns if asked & ATIME_NOW else atime_s * BILLION + atime_ns
            modified_ns = now_ns if asked & MTIME_NOW else mtime_s * BILLION + mtime_ns
            accessed_ns = accessed_ns if asked & SET_ATIME else found.st_atime_ns
            os.utime(file, ns=(accessed_ns, modified_ns if asked & SET_MTIME else found.st_mtime_ns))
        return self._getattr(request)

    def _readlink(self, request: Request) -> bytes:
        return os.readlink(b"", dir_fd=self._handle(request.node))

    # ---- Names

    def _symlink(self, request: Request) -> bytes:
        name, target, _ = request.names()
        self._disk.symlink(path := self._path(request.node, name), target, request.owner)
        return self._entry(path)

    def _mknod(self, request: Request) -> bytes:
        mode, device = request.fields("II")
        self._disk.mknod(path := self._path(request.node, request.names(16)[0]), mode, device, request.owner)
        return self._entry(path)

    def _mkdir(self, request: Request) -> bytes:
        (mode,) = request.fields("I")
        self._disk.mkdir(path := self._path(request.node, request.names(8)[0]), mode, request.owner)
        return self._entry(path)

    def _create(self, request: Request) -> bytes:
        flags, mode = request.fields("II")
        self._disk.mknod(path := self._path(request.node, request.names(16)[0]), mode, 0, request.owner)
        entry = self._entry(path)
        return entry + self._opened(struct.unpack_from("=Q", entry)[0], flags)

    def _link(self, request: Request) -> bytes:
        (existing,) = request.fields("Q")
        self._disk.link(path := self._path(request.node, request.names(8)[0]), self._handle(existing))
        return self._entry(path)

    def _remove(self, request: Request) -> bytes:
        self._disk.remove(self._path(request.node, request.names()[0]))
        return b""

    def _rename(self, request: Request) -> bytes:
        (folder,) = request.fields("Q")
        old, new, _ = request.names(8)
        self._disk.rename(self._path(request.node, old), self._path(folder, new))
        return b""

    def _rename2(self, request: Request) -> bytes:
        """Handle FUSE's RENAME2 request, a rename with the flag NO_REPLACE or EXCHANGE.

        NO_REPLACE needs no check here, because the kernel has already failed the call if the new name exists.
        """
        folder, flags = request.fields("QI")
        old, new, _ = request.names(16)
        if flags not in (NO_REPLACE, EXCHANGE):
            raise error_of(errno.EINVAL)
        change = self._disk.exchange if flags == EXCHANGE else self._disk.rename
        change(self._path(request.node, old), self._path(folder, new))
        return b""

    # ---- Contents

    def _open(self, request: Request) -> bytes:
        return self._opened(request.node, *request.fields("I"))

    def _opened(self, node: int, flags: int) -> bytes:
        return struct.pack("=Q8x", self._disk.open(self._handle(node), flags))

    def _release(self, request: Request) -> bytes:
        self._disk.release(*request.fields("Q"))
        return b""

    def _read(self, request: Request) -> bytes:
        descriptor, offset, size_bytes = _TRANSFER.unpack_from(request.body)
        return os.pread(descriptor, size_bytes, offset)

    def _write(self, request: Request) -> bytes:
        descriptor, offset, size_bytes = _TRANSFER.unpack_from(request.body)
        self._disk.write(descriptor, request.body[_TRANSFER.size :], offset)
        return struct.pack("=I4x", size_bytes)

    def _fallocate(self, request: Request) -> bytes:
        self._disk.fallocate(*request.fields("QQQI"))
        return b""

    def _fsync(self, request: Request) -> None:
        """Handle an fsync request in another thread, which also sends the reply.

        The file cannot be closed meanwhile, because the calling program is blocked in its fsync.
        """
        self._later(lambda: self._answer(request, self._flush))

    def _flush(self, request: Request) -> bytes:
        self._disk.flush(*request.fields("Q"))
        return b""

    # ---- Folders

    def _opendir(self, request: Request) -> bytes:
        return self._opened(request.node, os.O_RDONLY)

    def _releasedir(self, request: Request) -> bytes:
        self._listings.pop(request.fields("Q")[0], None)
        return self._release(request)

    def _readdir(self, request: Request) -> bytes:
        """Return the next entries of a folder.

        Offsets index a saved listing, so that no entry is skipped if files are removed between two calls.
        """
        descriptor, offset, room_bytes = _TRANSFER.unpack_from(request.body)
        if offset == 0 or descriptor not in self._listings:
            names = map(os.fsencode, os.listdir(descriptor))
            entries = [(name, os.lstat(name, dir_fd=descriptor)) for name in names]
            # These attributes also stand in for "..": a stat of the real parent may lead into this mount, and deadlock.
            own = os.fstat(descriptor)
            self._listings[descriptor] = [(b".", own), (b"..", own), *entries]
        reply = bytearray()
        for after, (name, found) in enumerate(self._listings[descriptor][offset:], offset + 1):
            entry = _ENTRY.pack(found.st_ino, after, len(name), found.st_mode >> 12) + name + bytes(-len(name) % 8)
            if len(reply) + len(entry) > room_bytes:
                break
            reply += entry
        return bytes(reply)


def _refuse(_: Request) -> bytes:
    """Answer ENOSYS. The kernel then does the operation by other means, or reports it as not supported."""
    raise error_of(errno.ENOSYS)
