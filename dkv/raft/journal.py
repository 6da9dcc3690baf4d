"""The journal: a file of fixed size that takes one record for each commit of the log, and tells damage from a crash.

``log_files`` writes it, and empties it into a segment when it is full; that begins the next *generation*. Each record
is written twice in one flush, at the same place of the file's two halves, and begins a block of its own. So a commit
never touches a block of the commit before it, and damage to one half leaves every record readable. A record without
any whole copy was therefore torn by a crash before anybody was told of it, unless a later one follows: that is damage.

record = checksum:u64 generation:u64 serial:u32 offset:u32 length:u32 payload, padded to a block

Invariant: the last record that was flushed is never overwritten, also not by the first one of the next generation.
"""

from __future__ import annotations

import struct
from pathlib import Path
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from dkv.raft.data_directory import PartFile, disk_error, disk_errors
from dkv.runtime.files import Files, Overwritable

BLOCK_BYTES: Final = 4096
"""What a disk writes, and loses, as one."""

JOURNAL_BYTES: Final = 2 * 1024 * 1024
"""Room for 256 small commits, so that less than one in a hundred waits for a segment. The file is filled when it is
made: a flush that changes neither its size nor its blocks takes half the time of one that does."""

_CHECKSUM: Final = struct.Struct("<Q")
_PLACE: Final = struct.Struct("<QIII")
_HEAD_BYTES: Final = _CHECKSUM.size + _PLACE.size


class Record(NamedTuple):
    """A record that was found. Serial numbers begin at 0 in each generation, with a record that has no payload."""

    generation: int
    serial: int
    offset: int
    payload: bytes
    copies: int


def encode(salt: int, generation: int, serial: int, offset: int, payload: bytes) -> bytes:
    """One copy of a record. The ``salt`` keeps blocks of other journals, and users' values, from passing for one."""
    body = _PLACE.pack(generation, serial, offset, len(payload)) + payload
    return (_CHECKSUM.pack(xxh3_64_intdigest(body, salt)) + body).ljust(_padded(len(payload)), b"\0")


def scan(data: bytes, salt: int) -> list[Record]:
    """All records of which the file ``data`` has a whole copy, oldest first."""
    found: dict[tuple[int, int], Record] = {}
    for at in range(0, len(data) - _HEAD_BYTES, BLOCK_BYTES):
        generation, serial, offset, length = _PLACE.unpack_from(data, at + _CHECKSUM.size)
        if offset != at % (len(data) // 2) or at + _HEAD_BYTES + length > len(data):
            continue
        body = data[at + _CHECKSUM.size : at + _HEAD_BYTES + length]
        if generation and xxh3_64_intdigest(body, salt) == _CHECKSUM.unpack_from(data, at)[0]:
            copies = 2 if (generation, serial) in found else 1
            found[generation, serial] = Record(generation, serial, offset, body[_PLACE.size :], copies)
    return sorted(found.values())


def _padded(payload_bytes: int) -> int:
    return -(-(_HEAD_BYTES + payload_bytes) // BLOCK_BYTES) * BLOCK_BYTES


def create(files: Files, path: Path, salt: int, generation: int, size_bytes: int) -> Record:
    """Put a journal that has only begun ``generation`` at ``path``, in one step. Returns that first record."""
    assert size_bytes % (2 * BLOCK_BYTES) == 0, f"a journal of {size_bytes} bytes has no two halves of whole blocks"
    assert size_bytes >= 4 * BLOCK_BYTES, f"a journal of {size_bytes} bytes has no room beside its last record"
    part = PartFile(path.with_suffix(".part"), files)
    part.write(2 * encode(salt, generation, 0, 0, b"").ljust(size_bytes // 2, b"\0"))
    part.sync()
    part.rename(path)
    return Record(generation, 0, 0, b"", 2)


class Journal:
    """The file, open for writing behind its ``last`` record. Writing raises ``DiskFull`` or ``FatalError``."""

    def __init__(self, files: Files, path: Path, salt: int, size_bytes: int, last: Record) -> None:
        self._path, self._salt, self._half_bytes = path, salt, size_bytes // 2
        self.generation, self.serial = last.generation, last.serial
        """Of the last record that was flushed."""
        self._last_at, self._end = last.offset, last.offset + _padded(len(last.payload))
        with disk_errors(path):
            self._file: Overwritable = files.overwrite(path)

    def has_room(self, payload_bytes: int) -> bool:
        return self._end + _padded(payload_bytes) <= self._half_bytes

    def append(self, payload: bytes) -> None:
        """One more record of this generation, on disk on return."""
        assert self.has_room(len(payload)), f"{len(payload)} bytes do not fit behind {self._end} of the journal"
        self._write(self.generation, self.serial + 1, self._end, payload)

    def begin(self, generation: int) -> None:
        """Start over, because a segment on disk has all that the records said."""
        assert generation > self.generation, f"generation {generation} of the journal after {self.generation}"
        self._write(generation, 0, 0 if self._last_at else self._end, b"")

    def sync(self) -> None:
        """Flush what an earlier process may have written and not flushed."""
        with disk_errors(self._path):
            self._file.sync()

    def close(self) -> None:
        self._file.close()

    def _write(self, generation: int, serial: int, offset: int, payload: bytes) -> None:
        record = encode(self._salt, generation, serial, offset, payload)
        try:  # Every commit passes here, and a context manager would cost more than all the rest.
            self._file.write_at(offset, record)
            self._file.write_at(self._half_bytes + offset, record)
            self._file.sync()
        except OSError as error:
            raise disk_error(self._path, error) from error
        self.generation, self.serial, self._last_at, self._end = generation, serial, offset, offset + len(record)
