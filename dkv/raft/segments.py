"""The bytes of a segment, a file of the log that is written once, and the choice of segments to write again. Pure.

A segment has entries of any groups, and a *manifest*: all else that the log held when the segment was written, and in
which segments its entries lie. ``log_files`` believes the manifest of the newest segment only.

segment = "dkv-segm" checksum:16 bytes (XXH3) MessagePack

From format 6 on the last field of the MessagePack, and so the end of the file, is a trailer. The trailer is read only
when the checksum fails, and tells which entries are still whole: a checkpoint may cover the others.

trailer = index (MessagePack) seal(index) seal(all MessagePack before the trailer)
seal    = length:u64 checksum:u64

Each seal is checked without the other, so no single bad bit costs both manifests.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from typing import Final, TypeVar

import msgspec
from xxhash import xxh3_64_intdigest, xxh3_128_digest

from dkv.errors import StartupError
from dkv.raft.contracts import Change, Entry, GroupId, GroupState

T = TypeVar("T")

MAGIC: Final = b"dkv-segm"
FIRST_FORMAT: Final = 4
INDEXED_FORMAT: Final = 6
FORMAT: Final = 6
"""A log's format is its cluster's feature level. The entries of 5 have more kinds, and a segment of 6 has a trailer."""
_BODY_AT: Final = len(MAGIC) + 16
_SEAL: Final = struct.Struct("<QQ")
_EMPTY_TRAILER: Final = msgspec.msgpack.encode(b"")
_SEARCH_BYTES: Final = 4
"""A command is searched by its first bytes, because a search for all of them begins with a pass over them."""

HEAD_BYTES: Final = 128
"""So many first bytes of a segment include its log's salt."""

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


class _IndexedSegment(Segment, frozen=True):
    trailer: bytes


class _Place(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Where in the MessagePack the command of an entry lies, and what else the entry has."""

    term: int
    offset: int
    size_bytes: int
    checksum: int


class _Index(msgspec.Struct, frozen=True):
    """A segment without its commands. ``places`` has the group and first index of each run, and its entries' places."""

    format: int
    manifest: Manifest
    places: list[tuple[GroupId, int, list[_Place]]]


class _Versioned(msgspec.Struct):
    format: int


encode_changes: Final = msgspec.msgpack.Encoder().encode
decode_changes: Final = msgspec.msgpack.Decoder(list[Change]).decode
"""The payload of a record of the journal."""


def encode(manifest: Manifest, entries: list[tuple[GroupId, list[Entry]]], file_format: int) -> bytes:
    if file_format < INDEXED_FORMAT:
        body = msgspec.msgpack.encode(Segment(file_format, manifest, entries))
    else:
        body = msgspec.msgpack.encode(_IndexedSegment(file_format, manifest, entries, b""))[: -len(_EMPTY_TRAILER)]
        index = msgspec.msgpack.encode(_Index(file_format, manifest, _places(body, entries)))
        body += msgspec.msgpack.encode(index + _seal(index) + _seal(body))
    return b"".join((MAGIC, xxh3_128_digest(body), body))


def _places(body: bytes, entries: list[tuple[GroupId, list[Entry]]]) -> list[tuple[GroupId, int, list[_Place]]]:
    """Each command is searched behind the one before, so within a few bytes. A short command may be found before its
    true place, which does no harm: those bytes are the same."""
    runs, offset = [], 0
    for group, run in entries:
        places = []
        for entry in run:
            command = entry.command
            offset = body.index(command[:_SEARCH_BYTES], offset)
            while not body.startswith(command, offset):
                offset = body.index(command[:_SEARCH_BYTES], offset + 1)
            places.append(_Place(entry.term, offset, len(command), xxh3_64_intdigest(command)))
            offset += len(command)
        runs.append((group, run[0].index, places))
    return runs


def _seal(data: bytes) -> bytes:
    return _SEAL.pack(len(data), xxh3_64_intdigest(data))


def bears_salt(head: bytes, salt: int) -> bool:
    """Whether the first ``HEAD_BYTES`` of a segment show that it is of the log with this salt."""
    return msgspec.msgpack.encode("salt") + msgspec.msgpack.encode(salt) in head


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
    return _decoded(memoryview(data)[_BODY_AT:], Segment)


def decode_partly(data: bytes) -> Segment | None:
    """What is whole of a segment: its manifest, and an element of ``entries`` for each unbroken stretch of entries.

    None if no manifest can be trusted, as in every damaged segment before format 6. Raises as ``decode`` does.
    """
    if (whole := decode(data)) is not None or len(data) < _BODY_AT + 2 * _SEAL.size:
        return whole
    body = data[_BODY_AT:]
    index_end = len(body) - 2 * _SEAL.size
    index_seal, body_seal = body[index_end : -_SEAL.size], body[-_SEAL.size :]
    before_trailer = body[: _SEAL.unpack(body_seal)[0]]
    if _seal(before_trailer) == body_seal:
        return _decoded(before_trailer + _EMPTY_TRAILER, Segment)
    encoded = body[max(0, index_end - _SEAL.unpack(index_seal)[0]) : index_end]
    if _seal(encoded) != index_seal:
        return None
    index = _decoded(encoded, _Index)
    stretches: list[tuple[GroupId, list[Entry]]] = []
    for group, first_index, places in index.places:
        is_broken = True
        for number, place in enumerate(places):
            command = body[place.offset : place.offset + place.size_bytes]
            if xxh3_64_intdigest(command) != place.checksum:
                is_broken = True
                continue
            if is_broken:
                stretches.append((group, []))
            stretches[-1][1].append(Entry(command, first_index + number, place.term))
            is_broken = False
    return Segment(index.format, index.manifest, stretches)


def _decoded(body: bytes | memoryview, kind: type[T]) -> T:
    if (found := msgspec.msgpack.decode(body, type=_Versioned).format) > FORMAT:
        raise StartupError(
            f"the log was written by a newer dkv (format {found}, this one knows {FORMAT}): "
            "start the newer version again"
        )
    return msgspec.msgpack.decode(body, type=kind)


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
