"""Checks that a mirror (``client.mirror``, a client's local copy of keys) never shows half of a batch. No I/O.

The test's keys lie in a few *folders*. Each folder has its own hash tag, so its keys stay in one Raft group. Batches
are numbered, and the number determines the whole content of each folder that the batch writes. So one key in a snapshot
of the mirror determines what all the other keys must be.

With one Raft group, each batch writes all folders, and a snapshot must show the same batch in all. With several groups,
dkv guarantees atomicity only within one hash tag, so each folder is checked separately.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from dkv.notation import counted
from dkv_harness.history.records import declare_check

NAME = declare_check("mirrors", "each snapshot holds whole batches")
PREFIX = "mirror/"
FOLDERS = (f"{PREFIX}{{a}}/", f"{PREFIX}{{b}}/")
FOLDER_KEYS = 100
"""The number of keys in each folder (key prefix) that a batch writes.

It exceeds the number of changes that a node sends to a watcher in one socket write. So the client receives each batch
in several parts.
"""
DELETED_EVERY = 10

Snapshot = Mapping[str, str | bytes]


def batch_of(number: int, folders: Sequence[str]) -> dict[str, str | None]:
    """Return the keys and values that the batch ``number`` writes. Every tenth key is deleted, and has the
    value None.
    """
    return {
        f"{folder}{key}": str(number) if (key + number) % DELETED_EVERY else None
        for folder in folders
        for key in range(FOLDER_KEYS)
    }


def torn(snapshot: Snapshot, folders: Sequence[str]) -> tuple[str, str] | None:
    """Return a key that is at fault, and how these folders differ from the result of one batch. None if they do not.

    Among keys of several batches, the oldest is at fault, since it has missed a write.
    """
    found = {key: str(value) for key, value in snapshot.items() if key.startswith(tuple(folders))}
    numbers = Counter(found.values())
    if len(numbers) != 1:
        parts = [f"{counted(count, 'key')} of batch {number}" for number, count in sorted(numbers.items())]
        oldest = min(found, key=lambda key: (len(found[key]), found[key], key), default=f"{folders[0]}0")
        return oldest, " and ".join(parts) or "no key"
    (number,) = numbers
    if not number.isdecimal():
        return min(found), f"the value {number!r}, which no batch wrote"
    expected = batch_of(int(number), folders)
    wrong = sorted(key for key in found.keys() | expected.keys() if found.get(key) != expected.get(key))
    if not wrong:
        return None
    return wrong[0], f"batch {number}, but {'with' if wrong[0] in found else 'without'} {wrong[0]}"


def flaws(mirror: str, snapshot: Snapshot, *, is_sharded: bool) -> Iterator[tuple[str, str]]:
    """Yield a key and a violation for each part of a batch in a snapshot of the mirror with the name ``mirror``."""
    for folders in [(folder,) for folder in FOLDERS] if is_sharded else [FOLDERS]:
        if found := torn(snapshot, folders):
            key, what = found
            yield key, f"{mirror} showed a part of a batch: under {' and '.join(folders)} it had {what}"
