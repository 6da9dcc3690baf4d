"""One directory in memory, as ``dkv.runtime.files.Files``: it knows what was flushed, and can lose power, fill up and
go bad.

The product's ``Storage`` and ``FileCheckpoints`` run over it unchanged. A power loss keeps any subset of the sectors
and of the names that were not flushed, and may leave a sector that was being written with other contents.
"""

import errno
import os
import random
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from dkv.faults.disk import SECTOR_BYTES
from dkv.faults.state import Faults
from dkv.raft.storage.directory_lock import DirectoryLock
from dkv.raft.storage.journal import BLOCK_BYTES
from dkv.raft.storage.log_files import JOURNAL, create_log
from dkv.raft.storage.segments import FORMAT
from dkv.raft.storage.storage import Storage
from dkv.runtime.files import Files

DIRECTORY = Path("/dev/null/data")
"""No real file can lie there."""

SURVIVAL = (0.0, 0.5, 0.9, 1.0, 1.0)
"""Each unflushed write draws one of these as the chance of its sectors, so that whole writes are as usual as torn."""
GARBLED = (0.0, 0.1, 1.0)
"""Each file draws one as the share of the other sectors that hold neither the old bytes nor the new."""


class Crash(BaseException):
    """The process has ended within an operation of ``files``."""

    def __init__(self, files: MemoryFiles) -> None:
        self.files = files


class _Inode:
    def __init__(self, data: bytes = b"") -> None:
        self.data, self.flushed = bytearray(data), bytearray(data)
        self.unflushed: list[tuple[int, bytes]] = []
        self.unreadable: set[int] = set()
        """The offsets of blocks that cannot be read until they are written again."""

    def lose_power(self, rng: random.Random) -> None:
        if not self.unflushed:
            return
        garbled = rng.choice(GARBLED)
        for offset, data in self.unflushed:
            chance, at = rng.choice(SURVIVAL), 0
            while at < len(data):
                sector = data[at : at + SECTOR_BYTES - (offset + at) % SECTOR_BYTES]
                if rng.random() < chance:
                    _put(self.flushed, offset + at, sector)
                elif rng.random() < garbled:
                    _put(self.flushed, offset + at, rng.randbytes(len(sector)))
                at += len(sector)
        self.data, self.unflushed = bytearray(self.flushed), []


def _put(file: bytearray, offset: int, data: bytes) -> None:
    if offset > len(file):
        file.extend(bytes(offset - len(file)))
    file[offset : offset + len(data)] = data


class _Naming(NamedTuple):
    """A creation has no ``old`` name, and a deletion no ``new`` one."""

    old: str
    new: str
    inode: _Inode

    def apply(self, names: dict[str, _Inode]) -> None:
        if names.get(self.old) is self.inode:
            del names[self.old]
        if self.new:
            names[self.new] = self.inode


class MemoryFiles:
    """``is_full()`` is asked before each operation that may need room."""

    def __init__(self) -> None:
        self._names: dict[str, _Inode] = {}
        self._flushed: dict[str, _Inode] = {}
        self._unflushed: list[_Naming] = []
        self._operations_left: int | None = None
        self.is_full: Callable[[], bool] = lambda: False

    # ---- dkv.runtime.files.Files

    def create(self, path: Path) -> _File:
        self.begin_operation()
        inode = _Inode()
        self._name(_Naming("", path.name, inode))
        return _File(self, path.name, inode)

    def overwrite(self, path: Path) -> _File:
        self.begin_operation()
        return self.open(path)

    def open(self, path: Path) -> _File:
        return _File(self, path.name, self._inode(path))

    def names(self, directory: Path) -> list[str]:
        return sorted(self._names)

    def rename(self, old: Path, new: Path) -> None:
        self.begin_operation()
        self._name(_Naming(old.name, new.name, self._inode(old)))

    def unlink(self, path: Path) -> None:
        self._count()
        self._name(_Naming(path.name, "", self._inode(path)))

    def fsync_directory(self, directory: Path) -> None:
        self.begin_operation()
        self._flushed, self._unflushed = dict(self._names), []

    def free_bytes(self, directory: Path) -> int:
        return 1 << 40

    def _inode(self, path: Path) -> _Inode:
        if path.name not in self._names:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
        return self._names[path.name]

    def _name(self, naming: _Naming) -> None:
        naming.apply(self._names)
        self._unflushed.append(naming)

    # ---- faults

    def begin_operation(self) -> None:
        """Raises ``Crash`` or ``OSError`` if that is due."""
        self._count()
        if self.is_full():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _count(self) -> None:
        if self._operations_left == 0:
            raise Crash(self)  # And again for whatever tidies up on the way out.
        if self._operations_left is not None:
            self._operations_left -= 1

    def crash_after(self, operations: int | None) -> None:
        """So many more writes, flushes and changes of names succeed. None: all of them."""
        self._operations_left = operations

    def lose_power(self, rng: random.Random) -> None:
        for naming in self._unflushed:
            if rng.random() < 0.5:
                naming.apply(self._flushed)
        self._names, self._unflushed = dict(self._flushed), []
        for inode in self._names.values():
            inode.lose_power(rng)

    def contents(self) -> dict[str, bytes]:
        return {name: bytes(self._names[name].data) for name in sorted(self._names)}

    def damage(self, name: str, data: bytes | None) -> None:
        """The file holds ``data`` from now on, also for whoever has it open. None: it is gone."""
        if data is None:
            del self._names[name]
            self._flushed.pop(name, None)
        else:
            inode = self._flushed[name] = self._names.setdefault(name, _Inode())
            inode.data, inode.flushed, inode.unflushed = bytearray(data), bytearray(data), []

    def make_unreadable(self, name: str, at: int) -> None:
        self._names[name].unreadable.add(at)

    def swap(self, other: MemoryFiles) -> None:
        """The directory's path leads to the files of ``other`` from now on. What is open stays what it was."""
        for field in ("_names", "_flushed", "_unflushed"):
            mine, theirs = getattr(self, field), getattr(other, field)
            setattr(self, field, theirs)
            setattr(other, field, mine)

    def leads_to(self, name: str, inode: _Inode) -> bool:
        return self._names.get(name) is inode


class _File:
    """``Writable``, ``Overwritable`` and ``Readable``."""

    def __init__(self, files: MemoryFiles, name: str, inode: _Inode) -> None:
        self._files, self._name, self._inode = files, name, inode
        self.size_bytes = len(inode.data)

    def write(self, data: bytes) -> None:
        self.write_at(len(self._inode.data), data)

    def write_at(self, offset: int, data: bytes) -> None:
        try:
            self._files.begin_operation()
        except OSError:
            self._add(offset, data[: len(data) // 2])  # A nearly full disk takes a part first.
            raise
        self._add(offset, data)

    def _add(self, offset: int, data: bytes) -> None:
        _put(self._inode.data, offset, data)
        self._inode.unflushed.append((offset, bytes(data)))
        self._inode.unreadable = {at for at in self._inode.unreadable if not offset <= at < offset + len(data)}

    def sync(self) -> None:
        self._files.begin_operation()
        for offset, data in self._inode.unflushed:
            _put(self._inode.flushed, offset, data)
        self._inode.unflushed = []

    def holds(self, offset: int, data: bytes) -> bool:
        return self._files.leads_to(self._name, self._inode) and self.read_at(offset, len(data)) == data

    def read_at(self, offset: int, size_bytes: int) -> bytes:
        """As in Linux, a read that meets an unreadable block gives the bytes before it, or fails if there are none."""
        for at in sorted(self._inode.unreadable):
            if at <= offset < at + BLOCK_BYTES:
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            if offset < at:
                size_bytes = min(size_bytes, at - offset)
        return bytes(memoryview(self._inode.data)[offset : offset + size_bytes])

    def close(self) -> None:
        pass


class _NoLock(DirectoryLock):
    def __init__(self) -> None:
        pass

    def guard(self, files: Files) -> Files:
        return files

    def check(self) -> None:
        pass

    check_if_due = check

    def release(self) -> None:
        pass


def faults_with(files: MemoryFiles) -> Faults:
    """The product takes its ``Files`` from these."""
    faults = Faults(random.Random(0))
    faults.disk.files = files
    return faults


def new_directory(identity: bytes, salt: int, journal_bytes: int, file_format: int = FORMAT) -> MemoryFiles:
    """With a journal and a segment, and no group yet."""
    files = MemoryFiles()
    create_log(DIRECTORY / JOURNAL, files, identity, [], salt, journal_bytes, file_format)
    return files


def storage_on(files: MemoryFiles, cluster: str = "") -> Storage:
    """Raises as ``Storage`` does. It needs no ``close``. ``cluster``: whose checkpoints may cover lost entries."""
    return Storage(DIRECTORY, reserve_bytes=0, faults=faults_with(files), lock=_NoLock(), cluster_of=lambda _: cluster)
