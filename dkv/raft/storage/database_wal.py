"""Applies SQLite's write-ahead log (WAL) to the content of an old ``log.db``. Does no I/O.

SQLite itself is not used for this, because it would write to the files, and because it silently drops the commits after
a damaged WAL frame. This module accepts the same frames as SQLite, but also reports whether a commit was dropped. The
format is in section 4 of SQLite's "Database File Format".
"""

import struct
from typing import Final, NamedTuple

_HEAD: Final = struct.Struct(">4I8s2I")
"""The WAL's header: magic, version, page size, sequence number, salt, checksum."""
_FRAME_HEAD: Final = struct.Struct(">2I8s2I")
"""A WAL frame's header: page number, database size in pages (0 unless the frame ends a commit), salt, checksum."""

_MAGIC: Final = 0x377F0682
"""The magic number of a WAL. If a file's magic has the lowest bit set, its checksums use big-endian words."""


class Merged(NamedTuple):
    """The content of a SQLite database after the commits in its write-ahead log (WAL) have been applied.

    ``is_end_proven`` is False if the WAL shows that a completed commit has become unreadable. Damage to the very last
    commit is not detected, because it looks like a write that a crash interrupted.
    """

    database: bytes
    is_end_proven: bool


def merge(database: bytes, wal: bytes) -> Merged:
    """Return ``database`` with every commit of ``wal`` up to the first bad frame."""
    if len(wal) < _HEAD.size + _FRAME_HEAD.size:
        return Merged(database, True)
    magic, _, page_bytes, _, salt, *stored = _HEAD.unpack_from(wal)
    words = ">2I" if magic & 1 else "<2I"
    checksum = _checksum([0, 0], words, wal[: _HEAD.size - 8])
    if magic & ~1 != _MAGIC or checksum != stored:
        return Merged(database, False)
    offsets = range(_HEAD.size, len(wal) - _FRAME_HEAD.size + 1, _FRAME_HEAD.size + page_bytes)
    pages: list[tuple[int, bytes]] = []
    used_frames = page_count = 0
    for offset in offsets:
        number, size, frame_salt, *stored = _FRAME_HEAD.unpack_from(wal, offset)
        page = wal[offset + _FRAME_HEAD.size : offset + _FRAME_HEAD.size + page_bytes]
        if frame_salt != salt or not number or len(page) < page_bytes:
            break
        if (checksum := _checksum(checksum, words, wal[offset : offset + 8] + page)) != stored:
            break
        pages.append((number, page))
        if size:
            used_frames = len(pages)
            page_count = size
    if used_frames:
        database = _with_pages(database, dict(pages[:used_frames]), page_count, page_bytes)
    # A crash can tear only the last commit, so a commit had completed if any frame follows it.
    unused = [_FRAME_HEAD.unpack_from(wal, offset) for offset in offsets[used_frames:]]
    ends_commit = [bool(size) for _, size, frame_salt, _, _ in unused if frame_salt == salt]
    return Merged(database, not any(ends_commit[:-1]))


def _with_pages(database: bytes, pages: dict[int, bytes], page_count: int, page_bytes: int) -> bytes:
    old = memoryview(database)
    whole = (pages.get(number + 1) or old[number * page_bytes :][:page_bytes] for number in range(page_count))
    return b"".join(page if len(page) == page_bytes else bytes(page).ljust(page_bytes, b"\0") for page in whole)


def _checksum(before: list[int], words: str, data: bytes) -> list[int]:
    first, second = before
    for one, other in struct.iter_unpack(words, data):
        first = (first + one + second) & 0xFFFFFFFF
        second = (second + other + first) & 0xFFFFFFFF
    return [first, second]
