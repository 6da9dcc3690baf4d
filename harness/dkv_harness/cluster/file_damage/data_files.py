"""Scans a stopped node's data directory, and applies to it the damage that the module ``damage`` chooses."""

import os
import random
from collections.abc import Collection, Iterator
from fnmatch import fnmatchcase
from pathlib import Path

from dkv_harness.cluster.file_damage.damage import BLOCK_BYTES, Aim, Damage, DamageKind, DataFile, choose, extent_of
from dkv_harness.errors import Refused, in_words

SET_ASIDE = ("set-aside-*/*",)
"""The pattern of the files that a dkv node has set aside and never reads again."""
_ZEROS = bytes(BLOCK_BYTES)


def corrupt(directory: Path, aim: Aim, rng: random.Random, spared: Collection[str] = ()) -> Damage:
    """Damage one file that matches no pattern in ``spared``, and return the damage. Raises Refused if that fails."""
    with in_words():
        damage = choose(scan(directory, spared), aim, rng)
        before = _damaged_part(directory, damage)
        apply(directory, damage)
        if _damaged_part(directory, damage) == before:
            raise Refused(f"{damage.file.name} reads the same after the damage; nothing was changed")
    return damage


def scan(directory: Path, spared: Collection[str] = ()) -> list[DataFile]:
    """Describe every regular file below ``directory``. Links are not followed, so nothing outside it is damaged."""
    paths = (Path(folder, name) for folder, _, names in os.walk(directory) for name in names)
    files = []
    for path in sorted(path for path in paths if path.is_file() and not path.is_symlink()):
        name = path.relative_to(directory).as_posix()
        status = path.stat()
        if not any(fnmatchcase(name, pattern) for pattern in spared):
            files.append(DataFile(name, status.st_size, status.st_mtime_ns, tuple(_extents(path))))
    return files


def apply(directory: Path, damage: Damage) -> None:
    """Damage the file in place. Its timestamps stay, as they would on a failing disk. Raises Refused or OSError."""
    path = directory / damage.file.name
    if damage.kind is DamageKind.LOSE_FILE:
        path.unlink()
        return
    before = path.stat()
    with path.open("r+b") as file:
        file.seek(damage.offset)
        old = file.read(len(damage.data) or 1)
        if not old or old == damage.data:
            raise Refused(f"{path} would be the same afterwards; nothing was changed")
        file.seek(damage.offset)
        if damage.kind is DamageKind.CUT_FILE:
            file.truncate()
        else:
            file.write(damage.data or bytes([old[0] ^ (1 << damage.bit)]))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def _damaged_part(directory: Path, damage: Damage) -> bytes | None:
    """Read one block of the file from the offset of the damage. Return None if the file does not exist.

    The caller compares the block before and after applying the damage, to verify that the file changed.
    """
    try:
        with (directory / damage.file.name).open("rb") as file:
            file.seek(damage.offset)
            return file.read(BLOCK_BYTES)
    except FileNotFoundError:
        return None


def _extents(path: Path) -> Iterator[range]:
    with path.open("rb") as file:
        for number, block in enumerate(iter(lambda: file.read(BLOCK_BYTES), b"")):
            if block != _ZEROS and (extent := extent_of(block, number * BLOCK_BYTES)):
                yield extent
