"""The names of the hidden rows that hold versions.

A name consists of ``VERSION_PREFIX``, the key in hexadecimal, a slash, a hash tag and a position. Hexadecimal keeps the
order of the keys, and hides their own hash tags. The added tag puts the row into the key's slot.

A key's newest version has a fixed name, so that a write finds it with one lookup. The next write moves it to a numbered
name. The names sort by key, and then from the newest version to the oldest.
"""

from functools import cache
from itertools import count
from typing import Final

from dkv.kv.commands import VERSION_PREFIX
from dkv.slots import SLOTS, slot_of

NUMBER_MAX: Final = 16**12 - 1
"""The greatest number of a version. At 100,000 changes per second, a key reaches it after 89 years."""


def under(prefix: str) -> str:
    """The beginning of the names of all versions whose keys have this prefix."""
    return f"{VERSION_PREFIX}{prefix.encode().hex()}"


def stem_of(key: str) -> str:
    """The beginning of the names of one key's versions."""
    return f"{under(key)}/{_tags()[slot_of(key)]}"


def newest(stem: str) -> str:
    return f"{stem}-"


def numbered(stem: str, number: int) -> str:
    return f"{stem}{NUMBER_MAX - number:012x}"


def key_in(name: str) -> str:
    """The key or prefix that a version's name, or the result of ``under`` or ``stem_of``, belongs to."""
    digits = name[len(VERSION_PREFIX) :].partition("/")[0]
    return bytes.fromhex(digits).decode()


def number_in(name: str) -> int | None:
    """The number in a version's name, or None for a key's newest version."""
    digits = name.rpartition("}")[2]
    return None if digits == "-" else NUMBER_MAX - int(digits, 16)


@cache
def _tags() -> dict[int, str]:
    """For each slot, the first hash tag of the form ``{NUMBER}`` that belongs to it."""
    tags: dict[int, str] = {}
    numbers = count()
    while len(tags) < SLOTS:
        tag = f"{{{next(numbers)}}}"
        tags.setdefault(slot_of(tag), tag)
    return tags
