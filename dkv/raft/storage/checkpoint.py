"""Reads and writes the files ``checkpoint-<group>-<index>``: this node's own checkpoints, and received snapshots.

The format is a prologue, a header, blocks and a footer::

  "dkv-ckpt" version:u32 | header record | block record ... | footer
  record = length:u32 crc:u32 bytes

Each record has a CRC-32, so a flipped bit is detected in the record that it hit. The footer holds the file's length and
a hash of everything before it, so a short, torn or patched file is refused. A snapshot is such a file sent over the
network, and none of its bytes are trusted before they are checked.

A file is written under another name, fsynced, renamed, and the rename is fsynced (``PartFile``). So a file with the
final name is complete, or was damaged since. ``recovery`` chooses among the complete ones.

Invariant: a checkpoint of another cluster is never loaded, overwritten or deleted. It is ignored until a new checkpoint
needs its file name, and is then renamed to ``foreign-checkpoint-…``.
"""

import hashlib
import itertools
import logging
import re
import struct
import zlib
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import msgspec
from xxhash import xxh3_128

from dkv.faults.points import Hit, pass_by
from dkv.faults.state import Faults, files_of
from dkv.raft.configuration import decode_change, is_change
from dkv.raft.contracts import CheckpointCorrupt, CheckpointFile, CheckpointHeader, DiskFull, GroupId
from dkv.raft.storage.data_directory import UNREADABLE, PartFile, disk_errors, passing
from dkv.runtime.files import OS_FILES, Files

MAGIC = b"dkv-ckpt"
FORMAT = 1
FORMAT_OF_SEED = 2
"""The file format of a *seed*, which is the first checkpoint of a cluster that was restored from a backup.

Older versions cannot load a seed's blocks. A seed is hashed with XXH3, whereas an ordinary checkpoint (``FORMAT``) is
hashed with BLAKE2b. BLAKE2b would double the duration of a restore.
"""
RECORD_BYTES_MAX = 16 * 1024 * 1024
"""The size limit of a record in a checkpoint file.

Blocks are meant to have 128 KiB, and a header holds two entries of at most 4 MiB each. A length above four times 4 MiB
is garbage, and is refused before memory is allocated for it.
"""

PROLOGUE = struct.Struct("<8sI")
RECORD = struct.Struct("<II")
_FOOTER = struct.Struct("<IQQ32s")
_FOOTER_MARKER = 0xFFFFFFFF
"""The value that marks the start of the footer.

It is stored where the next block's length would be. It cannot be mistaken for a length, because no block is that long.
"""
FOOTER_BYTES = _FOOTER.size + 4

_header_decoder = msgspec.msgpack.Decoder(CheckpointHeader)

log = logging.getLogger(__name__)


class Footer(msgspec.Struct, frozen=True):
    """The end of a checkpoint. ``size_bytes`` is the whole file's size, and ``digest`` is the hash of all bytes before
    the footer.
    """

    block_count: int
    size_bytes: int
    digest: bytes


class Digest:
    """The running hash, length and block count of a checkpoint that is being written or read."""

    def __init__(self, file_format: int) -> None:
        self._hash = hashlib.blake2b(digest_size=32) if file_format == FORMAT else xxh3_128()
        self.size_bytes = 0
        self.block_count = 0

    def add(self, data: bytes) -> None:
        """Add bytes of the prologue or the header."""
        self._hash.update(data)
        self.size_bytes += len(data)

    def add_block(self, head: bytes, block: bytes) -> None:
        """Add a block with its record head."""
        self.add(head)
        self.add(block)
        self.block_count += 1

    def footer(self) -> Footer:
        """Return the footer for a file that consists of the bytes added so far."""
        return Footer(self.block_count, self.size_bytes + FOOTER_BYTES, self._hash.digest().ljust(32, b"\0"))


def encode_record_head(data: bytes) -> bytes:
    """Return the length and CRC that precede ``data`` in the file."""
    assert len(data) <= RECORD_BYTES_MAX, f"a block of {len(data)} bytes (at most {RECORD_BYTES_MAX})"
    return RECORD.pack(len(data), zlib.crc32(data))


def decode_record_head(head: bytes) -> tuple[int, int] | None:
    """Return the length and CRC of the record that follows, or None if the footer begins here."""
    if len(head) < RECORD.size:
        raise CheckpointCorrupt("the file is truncated within a block")
    length, crc = RECORD.unpack(head)
    if length == _FOOTER_MARKER:
        return None
    if length > RECORD_BYTES_MAX:
        raise CheckpointCorrupt(f"a block claims the impossible length of {length} bytes")
    return length, crc


def check_record(data: bytes | memoryview, length: int, crc: int) -> None:
    """Raise ``CheckpointCorrupt`` unless ``data`` has the given length and CRC."""
    if len(data) != length or zlib.crc32(data) != crc:
        raise CheckpointCorrupt(f"a block of {length} bytes fails its checksum")


class Records:
    """Splits a stream of chunks of any size into checked records. ``count`` is the number found so far."""

    def __init__(self) -> None:
        self._pending = b""
        self.count = 0

    @property
    def pending_bytes(self) -> int:
        """The number of bytes received so far of a record that is not complete."""
        return len(self._pending)

    def feed(self, chunk: bytes) -> list[memoryview]:
        """Return the records that end in ``chunk``. Raises ``CheckpointCorrupt``."""
        data = memoryview(self._pending + chunk)
        offset = 0
        found = []
        while (start := offset + RECORD.size) <= len(data):
            length, crc = RECORD.unpack_from(data, offset)
            if not 0 < length <= RECORD_BYTES_MAX:  # Zeros would pass for empty records with the right checksum.
                raise CheckpointCorrupt(f"a block claims the impossible length of {length} bytes")
            if start + length > len(data):
                break
            offset = start + length
            found.append(data[start:offset])
            check_record(found[-1], length, crc)
        self._pending = bytes(data[offset:])
        self.count += len(found)
        return found


def encode_start(header: CheckpointHeader, file_format: int = FORMAT) -> bytes:
    """Return the prologue and the header record."""
    data = msgspec.msgpack.encode(header)
    return PROLOGUE.pack(MAGIC, file_format) + encode_record_head(data) + data


def check_prologue(data: bytes) -> int:
    """Return the file's format number, or raise ``CheckpointCorrupt``.

    An unknown newer format is treated as corruption. A checkpoint that really is newer comes with a log in a newer
    format, and the node refuses that log before it reads any checkpoint.
    """
    if len(data) < PROLOGUE.size or data[: len(MAGIC)] != MAGIC:
        raise CheckpointCorrupt("it is not a checkpoint")
    version: int = PROLOGUE.unpack(data[: PROLOGUE.size])[1]
    if version > FORMAT_OF_SEED:
        raise CheckpointCorrupt(f"it has format {version}, and this dkv reads formats up to {FORMAT_OF_SEED}")
    if version < FORMAT:
        raise CheckpointCorrupt(f"unknown checkpoint format {version}")
    return version


def decode_header(data: bytes) -> CheckpointHeader:
    """Decode a checkpoint's header from ``data``, which excludes the length and CRC. Raises ``CheckpointCorrupt``.

    The header contains two log entries, which are later copied into the log. So if one of them changes the voters, it
    must be in the canonical encoding that the module ``configuration`` defines.
    """
    try:
        header = _header_decoder.decode(data)
        for entry in (header.previous, header.last):
            if is_change(entry.command):
                decode_change(entry.command)
    except (msgspec.MsgspecError, ValueError) as error:
        raise CheckpointCorrupt(f"its header cannot be read ({error})") from error
    if header.previous.index + 1 != header.last.index:
        raise CheckpointCorrupt(
            f"its header is invalid: its last two log indexes, {header.previous.index} and {header.last.index}, are "
            "not consecutive"
        )
    return header


def encode_footer(footer: Footer) -> bytes:
    """Return the last ``FOOTER_BYTES`` of the file."""
    data = _FOOTER.pack(_FOOTER_MARKER, footer.block_count, footer.size_bytes, footer.digest)
    return data + zlib.crc32(data).to_bytes(4, "little")


def decode_footer(data: bytes, size_bytes: int) -> Footer:
    """Decode and check the footer of a file that is ``size_bytes`` long. Raises ``CheckpointCorrupt``."""
    if len(data) != FOOTER_BYTES or zlib.crc32(data[:-4]) != int.from_bytes(data[-4:], "little"):
        raise CheckpointCorrupt("its end is missing")
    marker, block_count, written_bytes, digest = _FOOTER.unpack(data[:-4])
    if marker != _FOOTER_MARKER or written_bytes != size_bytes:
        raise CheckpointCorrupt(f"it is {size_bytes} bytes long instead of {written_bytes}")
    return Footer(block_count, written_bytes, digest)


def is_seed(file: CheckpointFile) -> bool:
    """Whether ``dkv restore`` wrote this checkpoint, whose blocks then come from a backup."""
    return check_prologue(file.read(0, PROLOGUE.size)) == FORMAT_OF_SEED


def blocks_span(file: CheckpointFile) -> tuple[int, int, int]:
    """Return the start offset and the end offset of the file's block records, and the number of blocks."""
    header_bytes, _ = RECORD.unpack(file.read(PROLOGUE.size, RECORD.size))
    footer_at = file.size_bytes - FOOTER_BYTES
    footer = decode_footer(file.read(footer_at, FOOTER_BYTES), file.size_bytes)
    return PROLOGUE.size + RECORD.size + header_bytes, footer_at, footer.block_count


class FileCheckpoints:
    """The checkpoint files of one group of one cluster; a ``contracts.CheckpointStore``.

    Create one per group, and only while the directory is locked: unless ``only_reads`` is set, the constructor removes
    the files that a crash left unfinished. The methods may be called from different threads.
    """

    def __init__(
        self,
        directory: Path,
        cluster: str,
        group: GroupId,
        *,
        faults: Faults | None = None,
        files: Files | None = None,
        only_reads: bool = False,
    ) -> None:
        self._files = files or files_of(faults)
        self._hit: Hit = pass_by if faults is None else faults.points.hit
        self._directory = directory
        self._cluster = cluster
        self._group = group
        self._complete_name = re.compile(rf"checkpoint-{group}-(\d+)")
        self._part_numbers = itertools.count()
        for name in self._files.names(directory):
            if name.startswith(f"checkpoint-{group}-part-") and not only_reads:
                self._files.unlink(directory / name)

    def headers(self) -> list[CheckpointHeader]:
        """Return the headers of all complete checkpoints, newest first."""
        headers = []
        for index in self._indexes():
            try:
                file = self.open(index)
            except CheckpointCorrupt:
                continue
            headers.append(file.header)
            file.close()
        return headers

    def open(self, index: int) -> OpenCheckpoint:
        """Open the checkpoint at ``index``, checking header and length. Raises ``CheckpointCorrupt``, ``DiskFull``."""
        try:
            file = OpenCheckpoint(self.path(index), self._files)
        except FileNotFoundError:
            raise CheckpointCorrupt(f"{self.path(index)} is missing") from None
        if (file.header.group, file.header.last.index) != (self._group, index):
            file.close()
            raise CheckpointCorrupt(
                f"{self.path(index)} holds the wrong checkpoint: that of group {file.header.group} at index "
                f"{file.header.last.index}"
            )
        if file.header.cluster != self._cluster:
            file.close()
            raise CheckpointCorrupt(f"{self.path(index)} belongs to another cluster ({file.header.cluster})")
        return file

    def foreign(self) -> list[Path]:
        """Return the files that are named like checkpoints of this group but belong to another cluster."""
        return [self.path(index) for index in self._indexes() if self._is_foreign(index)]

    def create(self, header: CheckpointHeader, file_format: int = FORMAT) -> PartialCheckpoint:
        """Begin to write a checkpoint. Raises ``DiskFull``."""
        assert (header.cluster, header.group) == (self._cluster, self._group), f"not of this store: {header}"
        return PartialCheckpoint(self._begin_part(), header, self._admit, self._hit, file_format)

    def receive(self) -> ReceivedCheckpoint:
        """Begin to receive a snapshot. Raises ``DiskFull``."""
        return ReceivedCheckpoint(self._begin_part(), self._admit, self._files, self._hit)

    def discard(self, indexes: Collection[int]) -> None:
        """Delete the checkpoints at ``indexes``.

        Every damaged checkpoint that is older than the newest intact checkpoint is deleted too. A deleted file that is
        still open stays readable.
        """
        named = self._indexes()
        whole = [header.last.index for header in self.headers()]
        indexes = [*indexes, *(each for each in named if each < max(whole, default=0) and each not in whole)]
        indexes = [each for each in indexes if not self._is_foreign(each)]
        if indexes:
            self._hit("checkpoint.before_discard")
        for index in indexes:
            with suppress(FileNotFoundError):
                self._files.unlink(self.path(index))

    def path(self, index: int) -> Path:
        return self._directory / f"checkpoint-{self._group}-{index}"

    def _indexes(self) -> list[int]:
        names = map(self._complete_name.fullmatch, self._files.names(self._directory))
        return sorted((int(name[1]) for name in names if name), reverse=True)

    def _begin_part(self) -> PartFile:
        return PartFile(self._directory / f"checkpoint-{self._group}-part-{next(self._part_numbers)}", self._files)

    def _is_foreign(self, index: int) -> bool:
        """Whether the checkpoint at ``index`` belongs to another cluster. Only the header is read, so this also works
        for a file that is still being copied into the directory.
        """
        try:
            with closing(self._files.open(self.path(index))) as file:
                length, crc = decode_record_head(file.read_at(PROLOGUE.size, RECORD.size)) or (0, 0)
                data = file.read_at(PROLOGUE.size + RECORD.size, length)
            check_record(data, length, crc)
            return decode_header(data).cluster != self._cluster
        except CheckpointCorrupt:
            return False
        except OSError as error:
            if (later := passing(self.path(index), error)) is not None:
                raise later from error
            return False

    def _admit(self, header: CheckpointHeader) -> Path:
        """Return the path for a new checkpoint, after renaming any file of another cluster that is there."""
        if (header.cluster, header.group) != (self._cluster, self._group):
            raise CheckpointCorrupt(
                f"the snapshot belongs to another group or cluster (group {header.group} of cluster {header.cluster})"
            )
        path = self.path(header.last.index)
        if self._is_foreign(header.last.index):
            with disk_errors(path):
                taken = self._files.names(self._directory)
                name = f"foreign-{path.name}"
                while name in taken:
                    name = f"foreign-{name}"
                self._files.rename(path, path.with_name(name))
            log.warning("%s was a checkpoint of another cluster, and is kept as %s", path, name)
        return path


class OpenCheckpoint:
    """A complete checkpoint, open for reading; a ``contracts.CheckpointFile``. It stays readable when unlinked.

    The constructor checks prologue, header and length, and reads no blocks. It raises ``CheckpointCorrupt``,
    ``FileNotFoundError``, or ``DiskFull`` if no file descriptor is free.
    """

    def __init__(self, path: Path, files: Files = OS_FILES, *, within: tuple[int, int] | None = None) -> None:
        """``within`` gives the checkpoint's offset and length if it is only a part of the file, as in a backup."""
        self._path = path
        try:
            self._file = files.open(path)
        except OSError as error:
            if (later := passing(path, error)) is not None:
                raise later from error
            raise
        self._start, self.size_bytes = within or (0, self._file.size_bytes)
        try:
            with _naming(path):
                self._format = check_prologue(self.read(0, PROLOGUE.size))
                head, header = self._record(PROLOGUE.size) or (b"", b"")
                self.header = decode_header(header)
                self._blocks_at = PROLOGUE.size + len(head) + len(header)
                footer_at = max(0, self.size_bytes - FOOTER_BYTES)
                self._footer = decode_footer(self.read(footer_at, FOOTER_BYTES), self.size_bytes)
        except BaseException:
            self._file.close()
            raise

    def read(self, offset: int, size_bytes: int) -> bytes:
        """Read ``size_bytes`` from ``offset`` on, fewer only at the end. May be called from any thread."""
        try:
            return self._file.read_at(self._start + offset, max(0, min(size_bytes, self.size_bytes - offset)))
        except OSError as error:
            if error.errno in UNREADABLE:
                raise CheckpointCorrupt(f"the disk cannot read it ({error.strerror})") from error
            raise

    def blocks(self) -> Iterator[bytes]:
        """Yield every block after checking it, and check the hash of the whole file at the end."""
        digest = Digest(self._format)
        with _naming(self._path):
            digest.add(self.read(0, self._blocks_at))
            while record := self._record(digest.size_bytes):
                digest.add_block(*record)
                yield record[1]
            if digest.footer() != self._footer:
                raise CheckpointCorrupt("its blocks do not match the checksum in its footer")

    def close(self) -> None:
        """Close the file, which frees its disk space if it has been unlinked."""
        self._file.close()

    def _record(self, offset: int) -> tuple[bytes, bytes] | None:
        head = self.read(offset, RECORD.size)
        expected = decode_record_head(head)
        if expected is None:
            return None
        data = self.read(offset + RECORD.size, expected[0])
        check_record(data, *expected)
        return head, data


class PartialCheckpoint:
    """A checkpoint that is being written; a ``contracts.CheckpointWriter``. Any disk error aborts it."""

    def __init__(
        self,
        part: PartFile,
        header: CheckpointHeader,
        admit: Callable[[CheckpointHeader], Path],
        hit: Hit,
        file_format: int,
    ) -> None:
        self._part = part
        self._header = header
        self._admit = admit
        self._hit = hit
        self._digest = Digest(file_format)
        start = encode_start(header, file_format)
        self._digest.add(start)
        part.write(start)

    def add(self, block: bytes) -> None:
        """Append a block. Raises ``DiskFull``."""
        head = encode_record_head(block)
        self._digest.add_block(head, block)
        self._part.write(head)
        self._part.write(block)

    def finish(self) -> None:
        """Write the footer, and make the file durable under its final name. Raises ``DiskFull``."""
        self._part.write(encode_footer(self._digest.footer()))
        self._part.sync()
        self._hit("checkpoint.before_rename")
        try:
            self._part.rename(self._admit(self._header))
        except DiskFull:
            self.abort()
            raise
        self._hit("checkpoint.after_rename")

    def abort(self) -> None:
        """Remove the unfinished file. Does nothing after ``finish`` or another ``abort``."""
        self._part.abort()


class ReceivedCheckpoint:
    """A snapshot that is being received, in order; a ``contracts.SnapshotSink``. Any disk error aborts it."""

    def __init__(self, part: PartFile, admit: Callable[[CheckpointHeader], Path], files: Files, hit: Hit) -> None:
        self._part = part
        self._admit = admit
        self._files = files
        self._hit = hit
        self.received_bytes = 0

    def write(self, data: bytes) -> None:
        """Append the next bytes. Raises ``DiskFull``."""
        self._part.write(data)
        self.received_bytes += len(data)

    def finish(self) -> OpenCheckpoint:
        """Check every byte, and give the durable file its final name. Raises ``CheckpointCorrupt``, ``DiskFull``."""
        self._part.sync()
        try:
            file = OpenCheckpoint(self._part.path, self._files)
        except CheckpointCorrupt:
            self.abort()
            raise
        try:
            for _ in file.blocks():
                pass
            path = self._admit(file.header)
            self._hit("snapshot.before_rename")
            self._part.rename(path)
            self._hit("snapshot.after_rename")
        except BaseException:
            file.close()
            self.abort()
            raise
        return file

    def abort(self) -> None:
        """Remove the unfinished file. Does nothing after ``finish`` or another ``abort``."""
        self._part.abort()


@contextmanager
def _naming(path: Path) -> Iterator[None]:
    try:
        yield
    except CheckpointCorrupt as error:
        raise CheckpointCorrupt(f"{path} cannot be used: {error}") from error
