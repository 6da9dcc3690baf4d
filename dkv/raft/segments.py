"""The bytes of a segment, a file of the log that is written once, and the choice of segments to write again. Pure.

A segment has entries of any groups, and a *manifest*: all else that the log held when the segment was written, and in
which segments its entries lie. ``log_files`` believes the manifest of the newest segment only.

segment = "dkv-segm" checksum:16 bytes (XXH3) MessagePack
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec
from xxhash import xxh3_128_digest

from dkv.errors import StartupError
from dkv.raft.contracts import Change, Entry, GroupId, GroupState

MAGIC: Final = b"dkv-segm"
FIRST_FORMAT: Final = 4
FORMAT: Final = 6
"""A log's format is its cluster's feature level. The files are laid out alike; the entries of 5 have more kinds."""
_BODY_AT: Final = len(MAGIC) + 16

SMALL_BYTES: Final = 128 * 1024
"""A segment with fewer live bytes is merged into the next, or a lone writer would leave a file every 256 entries."""

REWRITE_BYTES: Final = 1024 * 1024
"""No further segment is chosen once so much is to be copied: the commit that does it takes some milliseconds more."""

ENTRY_BYTES: Final = 10
"""What a segment takes for an entry beside its command."""


class Run(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The entries ``first_index..last_index`` of a group, which lie in one segment and take ``size_bytes`` of it."""

    segment: int
    first_index: int
    last_index: int
    size_bytes: int


class Manifest(msgspec.Struct, frozen=True):
    """The log as of one segment."""

    number: int
    """Of the segment, and of the journal's generation that follows it."""
    salt: int
    journal_bytes: int
    journaled: tuple[int, int]
    """Generation and serial number of the journal's last record before. A journal that ends earlier is damaged."""
    identity: bytes
    states: dict[GroupId, GroupState]
    runs: dict[GroupId, list[Run]]
    """In the order of the indexes, without gaps."""


class Segment(msgspec.Struct, frozen=True):
    """``entries`` has an element for each run that was written to it."""

    format: int
    manifest: Manifest
    entries: list[tuple[GroupId, list[Entry]]]


class _Versioned(msgspec.Struct):
    format: int


encode_changes: Final = msgspec.msgpack.Encoder().encode
decode_changes: Final = msgspec.msgpack.Decoder(list[Change]).decode
"""The payload of a record of the journal."""


def encode(manifest: Manifest, entries: list[tuple[GroupId, list[Entry]]], file_format: int) -> bytes:
    body = msgspec.msgpack.encode(Segment(file_format, manifest, entries))
    return b"".join((MAGIC, xxh3_128_digest(body), body))


def told_checksum(data: bytes) -> bytes:
    """What a segment says of itself."""
    return data[len(MAGIC) : _BODY_AT]


def checksum(data: bytes) -> bytes | None:
    """Of a file that is a whole segment; None for any other."""
    told = told_checksum(data)
    return told if data.startswith(MAGIC) and xxh3_128_digest(memoryview(data)[_BODY_AT:]) == told else None


def decode(data: bytes) -> Segment | None:
    """None if it is damaged. Raises ``StartupError`` for a newer format."""
    if checksum(data) is None:
        return None
    body = memoryview(data)[_BODY_AT:]
    if (found := msgspec.msgpack.decode(body, type=_Versioned).format) > FORMAT:
        raise StartupError(
            f"the log was written by a newer dkv (format {found}, this one knows {FORMAT}): "
            "start the newer version again"
        )
    return msgspec.msgpack.decode(body, type=Segment)


def size_of(entries: Sequence[Entry]) -> int:
    """About what they take of a segment."""
    return sum([len(entry.command) for entry in entries]) + ENTRY_BYTES * len(entries)


def to_rewrite(live_bytes: Mapping[int, int], file_bytes: Mapping[int, int], *, merges: bool) -> list[int]:
    """The segments whose live entries should move to the next one, cheapest first: those that are mostly garbage, and
    if it ``merges`` the small ones. So a group that rests keeps no more than twice its own log on the disk."""
    chosen, copied_bytes = [], 0
    for number, live in sorted(live_bytes.items(), key=lambda each: (each[1], each[0])):
        if copied_bytes < REWRITE_BYTES and (2 * live < file_bytes[number] or (merges and live < SMALL_BYTES)):
            chosen.append(number)
            copied_bytes += live
    return chosen
