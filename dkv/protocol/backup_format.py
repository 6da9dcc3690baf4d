"""The format of a backup, which nodes write and clients check. This module does no I/O.

A backup begins with ``"dkv-back" | format:u32 | length:u32 | CRC-32 of these 16 bytes | manifest (JSON)``. The rest
depends on the format:

- Format 1: ``checkpoint | SHA-256 of all preceding bytes``.
- Format 2: ``CRC-32 of the manifest | the records of each part | XXH3-128 of all preceding bytes``.

Numbers are little-endian. The first 20 bytes have the same layout in every format, so a backup in a newer format can be
distinguished from a damaged one. Every format that was released stays readable: ``tests/system/kept-data`` holds a
backup of each.
"""

import hashlib
import struct
import zlib
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterator
from datetime import UTC, datetime
from typing import Annotated, Any, Final, NamedTuple

import msgspec
from xxhash import xxh3_128

MAGIC: Final = b"dkv-back"
FORMAT: Final = 2

MANIFEST_BYTES_MAX: Final = 64 * 1024
"""The size limit of a manifest. A real one has about 300 bytes, plus 100 for each Raft group. A longer one is refused
before it is read into memory.
"""

CHUNK_BYTES: Final = 512 * 1024
"""How much of a backup is in memory at a time. Encrypting one chunk for TLS blocks the event loop for under 1 ms."""

PREPARE_S_MAX: Final = 600.0
"""The maximum time that a node may take to prepare a backup, before it sends the first byte.

The preparation consists of writing a checkpoint, which takes seconds for a million keys.
"""

_PROLOGUE: Final = struct.Struct("<8sII")
_CRC: Final = struct.Struct("<I")

Count = Annotated[int, msgspec.Meta(ge=0, le=2**47)]


class BadBackup(Exception):
    """The data is not a complete backup that this dkv version can read.

    The message is meant to be embedded in a longer sentence, and begins with "it", as in "it is damaged: ...".
    """


class Part(msgspec.Struct, frozen=True):
    """One Raft group's state at ``index``: a checkpoint of ``blocks`` blocks, followed by ``entries`` log entries."""

    group: Count
    index: Count
    blocks: Count
    entries: Count
    digest: str


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a backup: the state of ``cluster`` at ``revision``, written by ``node`` with dkv ``version``."""

    cluster: str
    node: str
    version: str
    created_ms: Count
    revision: Count
    keys: Count
    feature_level: Count
    checkpoint_bytes: Count
    # The fields below exist only from format 2 on.
    log_bytes: Count = 0
    term: Count = 0
    fencing_token: Count = 0
    parts: tuple[Part, ...] = ()

    @property
    def created(self) -> str:
        """The time of creation in ISO 8601, by the node's clock."""
        return datetime.fromtimestamp(self.created_ms / 1000, UTC).isoformat(timespec="seconds")


class Checked(NamedTuple):
    """A backup that was read completely and passed all checks."""

    manifest: Manifest
    format: int
    size_bytes: int

    def document(self) -> dict[str, Any]:
        """Return the backup's description, as commands print it with ``-o json``."""
        fields = msgspec.to_builtins(self.manifest)
        return {**fields, "created": self.manifest.created, "format": self.format, "size_bytes": self.size_bytes}


def size_of(manifest: Manifest) -> int:
    """The length of the whole backup, in bytes."""
    return len(_head(manifest)) + manifest.checkpoint_bytes + manifest.log_bytes + xxh3_128().digest_size


async def encode(manifest: Manifest, body: AsyncIterable[bytes]) -> AsyncIterator[bytes]:
    """Yield a backup in chunks: its header, the chunks of ``body``, and its checksum."""
    head = _head(manifest)
    digest = xxh3_128(head)
    yield head
    async for chunk in body:
        digest.update(chunk)
        yield chunk
    yield digest.digest()


def _head(manifest: Manifest) -> bytes:
    text = msgspec.json.encode(manifest)
    prologue = _PROLOGUE.pack(MAGIC, FORMAT, len(text))
    return prologue + _crc(prologue) + text + _crc(text)


def _crc(data: bytes) -> bytes:
    return _CRC.pack(zlib.crc32(data))


class Reader:
    """Reads a backup once, from its first byte to its last. The constructor and ``body`` raise ``BadBackup``."""

    def __init__(self, read: Callable[[int], bytes]) -> None:
        """Read the header and manifest. ``read(size)`` must return fewer than ``size`` bytes only at the end of
        input.
        """
        self._read = read
        self.format, self.manifest, head = _read_head(read)
        self._digest = hashlib.sha256(head) if self.format == 1 else xxh3_128(head)
        self.body_at = len(head)
        self._digest_at = self.body_at + self.manifest.checkpoint_bytes + self.manifest.log_bytes
        self.size_bytes = self._digest_at + self._digest.digest_size

    def body(self, progress: Callable[[int, int], None]) -> Iterator[bytes]:
        """Yield the body of the backup in chunks.

        The checksum is at the end, so the chunks must not be trusted until the iterator has finished without an error.
        """
        read = self._read
        digest = self._digest
        done = self.body_at
        total = self.size_bytes
        while done < self._digest_at and (chunk := read(min(CHUNK_BYTES, self._digest_at - done))):
            digest.update(chunk)
            done += len(chunk)
            progress(done, total)
            yield chunk
        written = read(digest.digest_size)
        if done + len(written) < total:
            raise BadBackup(f"it is cut short: it has {done + len(written):,} of {total:,} bytes")
        if written != digest.digest():
            raise BadBackup("it is damaged: its checksum does not match")
        if read(1):
            raise BadBackup(f"it is damaged: it continues after its {total:,} bytes")

    def check(self, progress: Callable[[int, int], None] = lambda done, total: None) -> Checked:
        """Read and verify the remainder of the backup, discarding the data, and return the backup's description."""
        for _ in self.body(progress):
            pass
        return Checked(self.manifest, self.format, self.size_bytes)


def _read_head(read: Callable[[int], bytes]) -> tuple[int, Manifest, bytes]:
    prologue = read(_PROLOGUE.size)
    crc = read(_CRC.size)
    if not prologue:
        raise BadBackup("it is empty")
    if not MAGIC.startswith(prologue[: len(MAGIC)]):
        raise BadBackup("it does not begin with the header of a dkv backup")
    if len(crc) < _CRC.size:
        raise BadBackup("it is cut short within its first bytes")
    _, version, length = _PROLOGUE.unpack(prologue)
    is_sound = crc == _crc(prologue)
    if is_sound and version > FORMAT:
        raise BadBackup(f"it needs a newer dkv: it has format {version}, and this one reads up to {FORMAT}")
    if not is_sound or not version or length > MANIFEST_BYTES_MAX:
        raise BadBackup("it is damaged within its first bytes")
    crc_bytes = 0 if version == 1 else _CRC.size
    rest = read(length + crc_bytes)
    if len(rest) < length + crc_bytes:
        raise BadBackup("it is cut short within its manifest")
    text = rest[:length]
    if crc_bytes and rest[length:] != _crc(text):
        raise BadBackup("it is damaged within its manifest")
    try:
        return version, msgspec.json.decode(text, type=Manifest), prologue + crc + rest
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadBackup(f"it is damaged: its manifest cannot be read ({error})") from None
