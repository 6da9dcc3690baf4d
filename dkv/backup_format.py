"""The bytes of a backup, which nodes write and clients check. Pure.

    "dkv-back" | format:u32 | length:u32 | CRC-32 of these 16 bytes | manifest (JSON) | checkpoint | SHA-256 of all that

Numbers are little-endian. The first 20 bytes are the same in every format, so a newer backup is told from a damaged
one. Every format that was released stays readable: ``tests/system/kept-data`` holds a backup of each.
"""

from __future__ import annotations

import hashlib
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime
from typing import Annotated, Any, Final, NamedTuple

import msgspec

MAGIC: Final = b"dkv-back"
FORMAT: Final = 1
DIGEST_BYTES: Final = 32

MANIFEST_BYTES_MAX: Final = 64 * 1024
"""A manifest has some 200 bytes. A greater length than this is refused before memory is taken for it."""

CHUNK_BYTES: Final = 256 * 1024
"""How much of a backup is in memory at a time. To encrypt it for TLS holds a node's loop for under a millisecond."""

PREPARE_S_MAX: Final = 600.0
"""How long a node may take to write its state down before the first byte. A million keys take seconds."""

_PROLOGUE: Final = struct.Struct("<8sII")
_CRC: Final = struct.Struct("<I")

Count = Annotated[int, msgspec.Meta(ge=0, le=2**47)]


class BadBackup(Exception):
    """The bytes are not one whole backup that this version reads. The text is a clause about "it"."""


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """What a backup holds: the state of ``cluster`` at ``revision``, as ``node`` had it, which ran dkv ``version``."""

    cluster: str
    node: str
    version: str
    created_ms: Count
    revision: Count
    keys: Count
    feature_level: Count
    checkpoint_bytes: Count

    @property
    def created(self) -> str:
        """In ISO 8601, by the clock of the node."""
        return datetime.fromtimestamp(self.created_ms / 1000, UTC).isoformat(timespec="seconds")


class Checked(NamedTuple):
    """A backup of which every byte was read and found right. Its checkpoint begins at the offset ``checkpoint_at``."""

    manifest: Manifest
    checkpoint_at: int
    size_bytes: int

    def document(self) -> dict[str, Any]:
        """For ``-o json``."""
        told = msgspec.structs.asdict(self.manifest)
        return {**told, "created": self.manifest.created, "format": FORMAT, "size_bytes": self.size_bytes}


def size_of(manifest: Manifest) -> int:
    """The length of the whole backup, in bytes."""
    return len(_head(manifest)) + manifest.checkpoint_bytes + DIGEST_BYTES


def encode(manifest: Manifest, checkpoint: Iterable[bytes]) -> Iterator[bytes]:
    """The backup, piece by piece, around the pieces of a checkpoint."""
    head = _head(manifest)
    digest = hashlib.sha256(head)
    yield head
    for chunk in checkpoint:
        digest.update(chunk)
        yield chunk
    yield digest.digest()


def _head(manifest: Manifest) -> bytes:
    text = msgspec.json.encode(manifest)
    prologue = _PROLOGUE.pack(MAGIC, FORMAT, len(text))
    return prologue + _CRC.pack(zlib.crc32(prologue)) + text


def check(read: Callable[[int], bytes], progress: Callable[[int, int], None] = lambda done, total: None) -> Checked:
    """Read a backup to its end. ``read(size)`` returns fewer bytes only there. Raises ``BadBackup``."""
    manifest, head = _read_head(read)
    digest, done = hashlib.sha256(head), len(head)
    digest_at = done + manifest.checkpoint_bytes
    total = digest_at + DIGEST_BYTES
    while done < digest_at and (chunk := read(min(CHUNK_BYTES, digest_at - done))):
        digest.update(chunk)
        done += len(chunk)
        progress(done, total)
    written = read(DIGEST_BYTES)
    if done + len(written) < total:
        raise BadBackup(f"it is cut short: it has {done + len(written):,} of {total:,} bytes")
    if written != digest.digest():
        raise BadBackup("it is damaged: its checksum does not match")
    if read(1):
        raise BadBackup(f"it is damaged: it goes on behind its {total:,} bytes")
    return Checked(manifest, len(head), total)


def _read_head(read: Callable[[int], bytes]) -> tuple[Manifest, bytes]:
    prologue, crc = read(_PROLOGUE.size), read(_CRC.size)
    if not prologue:
        raise BadBackup("it is empty")
    if not MAGIC.startswith(prologue[: len(MAGIC)]):
        raise BadBackup("it does not begin as a backup of dkv does")
    if len(crc) < _CRC.size:
        raise BadBackup("it is cut short within its first bytes")
    _, version, length = _PROLOGUE.unpack(prologue)
    is_sound = crc == _CRC.pack(zlib.crc32(prologue))
    if is_sound and version > FORMAT:
        raise BadBackup(f"it needs a newer dkv: it has format {version}, and this one reads up to {FORMAT}")
    if not is_sound or version != FORMAT or length > MANIFEST_BYTES_MAX:
        raise BadBackup("it is damaged within its first bytes")
    text = read(length)
    if len(text) < length:
        raise BadBackup("it is cut short within its manifest")
    try:
        return msgspec.json.decode(text, type=Manifest), prologue + crc + text
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadBackup(f"it is damaged: its manifest cannot be read ({error})") from None
