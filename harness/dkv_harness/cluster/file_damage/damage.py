"""Chooses the damage that is done to a data directory: which file, where, and what happens to it.

It does no I/O: ``choose`` takes descriptions of files and a seeded random generator, and returns one ``Damage``. It
knows no file's name or format, so it works for any system. It prefers the places where damage matters most: recently
written files, and non-zero bytes, because logs are often preallocated with zeros. Any file can still be hit.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING

from dkv_harness.errors import Refused

if TYPE_CHECKING:
    import random

BLOCK_BYTES = 4096
"""The unit in which a disk loses or misplaces data."""
OTHER_CONTENTS_SHARE = 0.3
"""The share of overwritten blocks that get random bytes instead of zeros."""
EMPTIED_SHARE = 0.1
"""The share of truncated files that are cut to length zero, as a file system's repair may leave them."""
NAMES_SHOWN_MAX = 12


class DamageKind(StrEnum):
    """The kinds of file damage that can be simulated. Each makes the disk return different data than was flushed."""

    FLIP_BIT = "flip-bit"
    ZERO_BLOCK = "zero-block"
    CUT_FILE = "cut-file"
    LOSE_FILE = "lose-file"


@dataclass(frozen=True, slots=True)
class DataFile:
    """The properties of a data file that are used to choose which file to damage, and where."""

    name: str
    """Its path within the data directory."""
    size_bytes: int
    written_ns: int
    extents: tuple[range, ...]
    """For each block that is not all zeros, the range of file offsets from its first to its last non-zero byte."""


@dataclass(frozen=True, slots=True)
class Aim:
    """The damage that the user asks for. A field that is None is chosen at random."""

    kind: DamageKind | None = None
    file: str | None = None
    offset: int | None = None
    preferred: str | None = None
    """A substring of a file name. If any file names contain it, the largest of those files is the one to damage."""


@dataclass(frozen=True, slots=True)
class Damage:
    """A description of the damage to one file.

    ``kind`` selects one of four changes: flip bit number ``bit`` of the byte at ``offset``, write ``data`` at
    ``offset``, truncate the file at ``offset``, or delete the file.
    """

    kind: DamageKind
    file: DataFile
    offset: int = 0
    data: bytes = b""
    """For ZERO_BLOCK, the block's new contents."""
    bit: int = 0

    @property
    def sentence(self) -> str:
        """An exact description of the damage, in the past tense."""
        name = self.file.name
        size = f"{self.file.size_bytes} bytes"
        match self.kind:
            case DamageKind.FLIP_BIT:
                return f"flipped bit {self.bit} of byte {self.offset} of {name} ({size})"
            case DamageKind.ZERO_BLOCK:
                span = f"bytes {self.offset} to {self.offset + len(self.data) - 1} of {name} ({size})"
                return f"overwrote {span} with random bytes" if any(self.data) else f"zeroed {span}"
            case DamageKind.CUT_FILE:
                return f"cut {name} from {size} to {self.offset}"
            case DamageKind.LOSE_FILE:
                return f"deleted {name} ({size})"


def extent_of(block: bytes, offset: int) -> range:
    """Return the file offsets from the block's first to its last non-zero byte. The block begins at ``offset``."""
    return range(offset + len(block) - len(block.lstrip(b"\0")), offset + len(block.rstrip(b"\0")))


def choose(files: Sequence[DataFile], aim: Aim, rng: random.Random) -> Damage:
    """Choose one of ``files`` and the damage to do to it. Raises Refused if no file fits ``aim``."""
    able = {kind: [file for file in files if _fits(file, kind, aim)] for kind in DamageKind if aim.kind in (None, kind)}
    if not (kinds := [kind for kind in able if able[kind]]):
        raise Refused(f"{_why_not(files, aim)}; nothing was changed")
    kind = rng.choice(kinds)
    file = _pick(_preferred(able[kind], aim) or able[kind], rng)
    if kind is DamageKind.LOSE_FILE:
        return Damage(kind, file)
    offset = _place(file, rng) if aim.offset is None else aim.offset
    assert 0 <= offset < file.size_bytes, f"offset {offset} lies outside a file of {file.size_bytes} bytes"
    if kind is DamageKind.FLIP_BIT:
        return Damage(kind, file, offset, bit=rng.randrange(8))
    if kind is DamageKind.CUT_FILE:
        return Damage(kind, file, 0 if aim.offset is None and rng.random() < EMPTIED_SHARE else offset)
    return _overwritten(file, offset - offset % BLOCK_BYTES, rng)


def _fits(file: DataFile, kind: DamageKind, aim: Aim) -> bool:
    if aim.file not in (None, file.name):
        return False
    return aim.offset is None if kind is DamageKind.LOSE_FILE else (aim.offset or 0) < file.size_bytes


def _why_not(files: Sequence[DataFile], aim: Aim) -> str:
    sizes = {file.name: file.size_bytes for file in files}
    if not sizes:
        return "its data directory has no files"
    if aim.file is not None and aim.file not in sizes:
        more = ", …" if len(sizes) > NAMES_SHOWN_MAX else ""
        return f"it has no file {aim.file}: there are {', '.join(sorted(sizes)[:NAMES_SHOWN_MAX])}{more}"
    if aim.kind is DamageKind.LOSE_FILE:
        return f"{aim.kind} affects the whole file, and takes no offset"
    name = aim.file or max(sizes, key=sizes.__getitem__)
    return f"{name}{'' if aim.file else ', its largest file,'} has {sizes[name]} bytes, and no byte {aim.offset or 0}"


def _preferred(files: Sequence[DataFile], aim: Aim) -> list[DataFile]:
    matching = [file for file in files if aim.preferred and aim.preferred in file.name]
    return sorted(matching, key=lambda file: file.size_bytes)[-1:]


def _pick(files: Sequence[DataFile], rng: random.Random) -> DataFile:
    """Choose a file at random, preferring recent files and files with much data.

    A file's weight is the logarithm of its number of non-zero blocks, divided by its rank by age (1 for the newest
    file). A log is therefore more likely to be chosen than a pid file.
    """
    newest_first = sorted(files, key=lambda file: (-file.written_ns, file.name))
    weights = [math.log2(2 + len(file.extents)) / rank for rank, file in enumerate(newest_first, 1)]
    return rng.choices(newest_first, weights)[0]


def _place(file: DataFile, rng: random.Random) -> int:
    return rng.choice(rng.choice(file.extents) if file.extents else range(file.size_bytes))


def _overwritten(file: DataFile, start: int, rng: random.Random) -> Damage:
    """Return a ``Damage`` that overwrites the block at offset ``start`` with either zeros or random bytes.

    A block that is already all zeros always gets random bytes, because zeros would not change it.
    """
    size_bytes = min(BLOCK_BYTES, file.size_bytes - start)
    has_data = any(start <= extent.start < start + BLOCK_BYTES for extent in file.extents)
    if has_data and rng.random() >= OTHER_CONTENTS_SHARE:
        return Damage(DamageKind.ZERO_BLOCK, file, start, bytes(size_bytes))
    return Damage(DamageKind.ZERO_BLOCK, file, start, bytes([rng.randrange(1, 256)]) + rng.randbytes(size_bytes - 1))
