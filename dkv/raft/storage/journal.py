"""The journal: a file of fixed size that gets one record for each disk commit of the log.

``log_files`` writes the journal. When the journal is full, its content moves into a segment file, and the next
*generation* of records overwrites the old ones.

record = checksum:u64 generation:u64 serial:u32 offset:u32 length:u32 payload, padded to a block

The format lets a starting node distinguish disk damage from a write that a crash interrupted. Each record is written
twice in one flush, at the same offset in both halves of the file, and starts on a block boundary. So a commit never
touches a block of the previous commit, and damage to one half leaves every record readable.

If a record has no intact copy but a later record exists, the file is damaged. If the last record has no intact copy, it
may be a torn write that was never acknowledged, or an acknowledged write that is lost. ``doubt_about_end`` decides
between these two cases.

Invariant: the last flushed record has both copies before anything else is written, and the next record never overwrites
it, even if that record begins a new generation. So a crash leaves both copies of the last flushed record.
"""

import struct
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from dkv.raft.options import JOURNAL_BYTES
from dkv.raft.storage.data_directory import UNREADABLE, PartFile, disk_error, disk_errors
from dkv.runtime.files import Files, Overwritable

BLOCK_BYTES: Final = 4096
"""The size of a block, the unit that a disk writes or loses."""

_CHECKSUM: Final = struct.Struct("<Q")
_PLACE: Final = struct.Struct("<QIII")
_HEAD_BYTES: Final = _CHECKSUM.size + _PLACE.size


class Record(NamedTuple):
    """A record read from the journal file. ``copies`` is the number of its intact copies, 1 or 2.

    A new ``generation`` begins each time that the journal is reused. ``serial`` counts the records within a generation,
    from 0. Record 0 has no payload.
    """

    generation: int
    serial: int
    offset: int
    payload: bytes
    copies: int
    half: int = 0
    """Which half of the journal file (0 or 1) holds an intact copy of the record. It is 0 if both do."""

    @property
    def end(self) -> int:
        """The offset after the record's last block."""
        return self.offset + _padded(len(self.payload))


def encode(salt: int, generation: int, serial: int, offset: int, payload: bytes) -> bytes:
    """Encode one copy of a journal record.

    ``salt`` is the random id of this node's log, and seeds the checksum. So a block of another journal, or a value that
    a user has stored, cannot be mistaken for a record.
    """
    body = _PLACE.pack(generation, serial, offset, len(payload)) + payload
    return (_CHECKSUM.pack(xxh3_64_intdigest(body, salt)) + body).ljust(_padded(len(payload)), b"\0")


def scan(data: bytes, salt: int) -> list[Record]:
    """Return every record that has an intact copy in the journal ``data``, oldest first.

    The filler records, with which ``create`` initialises unused blocks, are left out.
    """
    found: dict[tuple[int, int], Record] = {}
    for at in range(0, len(data) - _HEAD_BYTES, BLOCK_BYTES):
        record = _record_at(data, at, salt)
        if record is not None and record.generation:
            first = found.get((record.generation, record.serial))
            found[record.generation, record.serial] = record if first is None else first._replace(copies=2)
    return sorted(found.values())


def _record_at(data: bytes, at: int, salt: int) -> Record | None:
    generation, serial, offset, length = _PLACE.unpack_from(data, at + _CHECKSUM.size)
    half, offset_in_half = divmod(at, len(data) // 2)
    if offset != offset_in_half or at + _HEAD_BYTES + length > len(data):
        return None
    body = data[at + _CHECKSUM.size : at + _HEAD_BYTES + length]
    if xxh3_64_intdigest(body, salt) != _CHECKSUM.unpack_from(data, at)[0]:
        return None
    return Record(generation, serial, offset, body[_PLACE.size :], 1, half)


def is_foreign(data: bytes, salt: int) -> bool:
    """Whether ``data`` is the journal file of another log, or the beginning of such a file.

    ``salt`` is this log's random id, which seeds the checksums. ``data`` belongs to another log if it looks like a
    journal but no checksum matches ``salt``. It looks like a journal if several blocks contain their own offset, as the
    head of every record does. Zeros and random bytes do not look like that.
    """
    heads = 0
    for at in range(0, len(data) - _HEAD_BYTES, BLOCK_BYTES):
        _, _, offset, length = _PLACE.unpack_from(data, at + _CHECKSUM.size)
        body = data[at + _CHECKSUM.size : at + _HEAD_BYTES + min(length, JOURNAL_BYTES)]
        if offset in (at, at - len(data) // 2) and xxh3_64_intdigest(body, salt) == _CHECKSUM.unpack_from(data, at)[0]:
            return False
        heads += offset != 0 and offset in (at, at - len(data) // 2)
    return heads > 1


def doubt_about_end(
    data: bytes,
    unreadable: Collection[int],
    salt: int,
    records: Sequence[Record],
    generation: int,
    journaled: tuple[int, int],
) -> str:
    """Return a reason to suspect that flushed records are missing at the journal's end, or "" if there is none.

    ``data`` is the whole file, with zeros in the blocks at the offsets ``unreadable``. ``records`` is the result of
    ``scan`` for it. ``generation`` is the newest segment's number, and ``journaled`` is the generation and serial
    number of the last record written before that segment.

    The check looks at the place where the next record would be. Writing a record overwrites that place in both halves
    of the file. So if an older record, or a filler record from ``create``, is still intact there, no record is missing.
    Otherwise the end is accepted only if a crash or a single bad block explains the file's content.

    Damage that destroys both copies of the last records and nothing else looks like a crash, and goes undetected.
    """
    current = [record for record in records if record.generation == generation]
    before = next((record for record in records if (record.generation, record.serial) == journaled), None)
    half_bytes = len(data) // 2
    if current:
        next_at = current[-1].end
        next_key = (generation, current[-1].serial + 1)
    elif before is not None:
        next_at = _first_offset(before.offset, before.end)
        next_key = (generation, 0)
    else:
        return "has lost the last record that a segment names"
    places = (next_at, half_bytes + next_at)
    if next_at == half_bytes or any(_record_at(data, at, salt) is not None for at in places):
        return ""
    if not any(record is not None and record.copies == 2 for record in [before, *current][-2:]):
        return "has lost a copy of each of its last records"
    if len({at // half_bytes for at in unreadable}) == 2:
        return "has blocks in both halves that cannot be read"
    is_damaged = bool(unreadable) or any(record.copies < 2 for record in current[:-1])
    if is_damaged and any(_PLACE.unpack_from(data, at + _CHECKSUM.size)[:2] == next_key for at in places):
        return "is damaged, and ends with a record that has no whole copy"
    return ""


def ends_torn(data: bytes, last: Record) -> bool:
    """Whether the journal ``data`` ends with an incomplete write. ``last`` is its newest readable record.

    That is the case if ``last`` has only one intact copy, or if ``last`` is followed by the header of a record that is
    not readable. A write that was interrupted in the middle of a record's header is not detected.
    """
    half_bytes = len(data) // 2
    places = () if last.end == half_bytes else (last.end, half_bytes + last.end)
    keys = [_PLACE.unpack_from(data, at + _CHECKSUM.size)[:2] for at in places]
    return last.copies < 2 or (last.generation, last.serial + 1) in keys


def _first_offset(last_at: int, last_end: int) -> int:
    """Return the offset of a new generation's first record, chosen so as not to overwrite the previous record."""
    return 0 if last_at else last_end


def _padded(payload_bytes: int) -> int:
    return -(-(_HEAD_BYTES + payload_bytes) // BLOCK_BYTES) * BLOCK_BYTES


def create(files: Files, path: Path, salt: int, generation: int, size_bytes: int) -> Record:
    """Atomically create a journal at ``path`` with only the first record of ``generation``. Return that record.

    Every other block gets a *filler*, which is a record of generation 0. If a filler is later found intact, its block
    has never been written to. All blocks are written now, so that later flushes do not have to grow the file or
    allocate blocks. That halves the time of a flush.
    """
    assert size_bytes % (2 * BLOCK_BYTES) == 0, f"a journal of {size_bytes} bytes has no two halves of whole blocks"
    assert size_bytes >= 4 * BLOCK_BYTES, f"a journal of {size_bytes} bytes has no room beside its last record"
    part = PartFile(path.with_suffix(".part"), files)
    fillers = [encode(salt, 0, 0, at, b"") for at in range(BLOCK_BYTES, size_bytes // 2, BLOCK_BYTES)]
    part.write(2 * b"".join([encode(salt, generation, 0, 0, b""), *fillers]))
    part.sync()
    part.rename(path)
    return Record(generation, 0, 0, b"", 2)


class Journal:
    """A journal file, open for appending after the record ``last``. Writing raises ``DiskFull`` or ``FatalError``."""

    def __init__(self, files: Files, path: Path, salt: int, size_bytes: int, last: Record) -> None:
        self._path = path
        self._salt = salt
        self._half_bytes = size_bytes // 2
        self.generation = last.generation
        self.serial = last.serial
        """The generation and serial number of the last record that was flushed."""
        self._last_at = last.offset
        self._end = last.end
        self._single = last if last.copies < 2 else None
        """The last record if it has only one intact copy, and otherwise None."""
        self._head_at = last.half * self._half_bytes + last.offset
        self._head = encode(salt, last.generation, last.serial, last.offset, last.payload)[:_HEAD_BYTES]
        with disk_errors(path):
            self._file: Overwritable = files.overwrite(path)

    def is_unchanged(self) -> bool:
        """Whether the open file is still the one at the journal's path, and still holds the head of the last record.

        Another log's journal may have been moved or copied over it. Raises ``DiskFull`` or ``FatalError``.
        """
        try:
            return self._file.holds(self._head_at, self._head)
        except OSError as error:
            if error.errno in UNREADABLE:
                return False
            raise disk_error(self._path, error) from error

    def has_room(self, payload_bytes: int) -> bool:
        return self._end + _padded(payload_bytes) <= self._half_bytes

    def append(self, payload: bytes) -> None:
        """Append a record to this generation. It is on disk on return."""
        assert self.has_room(len(payload)), f"{len(payload)} bytes do not fit after {self._end} of the journal"
        self._write(self.generation, self.serial + 1, self._end, payload)

    def begin(self, generation: int) -> None:
        """Begin a new generation of records, which overwrite the journal's old records.

        Call this only once the content of all old records is stored in a segment file on disk.
        """
        assert generation > self.generation, f"generation {generation} of the journal after {self.generation}"
        self._write(generation, 0, _first_offset(self._last_at, self._end), b"")

    def complete_last(self) -> None:
        """If the last record has only one intact copy, write its second copy. The intact copy is not touched."""
        last = self._single
        if last is not None:
            record = encode(self._salt, last.generation, last.serial, last.offset, last.payload)
            with disk_errors(self._path):
                self._file.write_at((1 - last.half) * self._half_bytes + last.offset, record)
                self._file.sync()
            self._single = None

    def sync(self) -> None:
        """Flush what an earlier process may have written and not flushed."""
        with disk_errors(self._path):
            self._file.sync()

    def close(self) -> None:
        self._file.close()

    def _write(self, generation: int, serial: int, offset: int, payload: bytes) -> None:
        record = encode(self._salt, generation, serial, offset, payload)
        # Not ``disk_errors``: this runs for every commit, and a context manager would cost more than all the rest.
        try:
            self._file.write_at(offset, record)
            self._file.write_at(self._half_bytes + offset, record)
            self._file.sync()
        except OSError as error:
            raise disk_error(self._path, error) from error
        self.generation = generation
        self.serial = serial
        self._last_at = offset
        self._end = offset + len(record)
        self._head = record[:_HEAD_BYTES]
        self._head_at = offset
