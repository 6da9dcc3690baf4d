"""Chooses the key for each operation of a YCSB workload, within one process. A record is a key and value. Pure."""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from itertools import count
from typing import TYPE_CHECKING, Any

from dkv_harness.workloads import zipfian
from dkv_harness.workloads.ycsb import Distribution, Workload

if TYPE_CHECKING:
    import random

    from dkv_harness.workloads.zipf import Zipf

PREFIX = "load:"
BATCH_COMMANDS_MAX = 1_000
BATCH_BYTES_MAX = 512 * 1024
"""The limits of one batch when records are preloaded. They are well within what a node accepts."""
QUICK_FILL_BYTES = 10_000_000
FILL_BYTES_MAX = 100_000_000
"""Sizes for preloading keys. QUICK_FILL_BYTES is the amount that dkv writes in about a second.

FILL_BYTES_MAX is the maximum that is preloaded if neither ``--dkv-keys`` nor a workload is given.
"""
FILL_QUOTA_SHARE_MAX = 0.5
"""The maximum fraction of a store's quota that preloaded keys may fill, unless the user set the number of keys.

The rest stays free, because a full store would refuse the test's writes.
"""
RECORD_COST_BYTES_MIN = 1_000
"""The minimum size that is assumed for a record (a key and its value) when the duration of a preload is estimated.

A smaller record takes about as long to write as one of this size.
"""


def fillable_keys(value_bytes: int, room_bytes: float = QUICK_FILL_BYTES) -> int:
    """Return how many keys with values of ``value_bytes`` fit into ``room_bytes``.

    The default for ``room_bytes`` is the amount that dkv writes in about a second.
    """
    return int(room_bytes // max(value_bytes, RECORD_COST_BYTES_MIN))


def key(number: int) -> str:
    """Return the name of key ``number``, in the key space that all users share."""
    return f"{PREFIX}{number:08d}"


def batches(keys: int, value: str) -> Iterator[list[dict[str, Any]]]:
    """Yield the batches of commands that preload ``keys`` records before a workload begins."""
    size = max(1, min(BATCH_COMMANDS_MAX, BATCH_BYTES_MAX // (len(value) + 64)))
    for first in range(0, keys, size):
        yield [{"cmd": "set", "key": key(number), "val": value} for number in range(first, min(first + size, keys))]


class Records:
    """Chooses the keys for the operations of a YCSB workload.

    An existing key is chosen by drawing a position in a list. That list begins with the ``loaded`` preloaded records.
    The records that this process has inserted follow, in the order in which they were acknowledged. Each insert takes
    eight bytes of memory.

    The key of a new record is built from a number that ``new`` allocates, and from the unique string ``infix``. That
    string keeps the keys distinct from those of other workers and earlier tests.

    If the distribution ``zipf`` is given, it is used instead of YCSB's own, over as many positions as there are
    preloaded records.
    """

    def __init__(self, workload: Workload, loaded: int, infix: str, zipf: Zipf | None = None) -> None:
        self.workload = workload
        self._loaded = loaded
        self._infix = infix
        self._zipf = zipf
        self._numbers = count(loaded)
        self._inserted = array("Q")

    def chosen(self, rng: random.Random) -> str:
        """Draw the key for the next read, update or scan. The key is known to exist."""
        record = self._record(rng)
        return key(record) if record < self._loaded else self.name(self._inserted[record - self._loaded])

    def _record(self, rng: random.Random) -> int:
        there = self._loaded + len(self._inserted)
        if self._zipf is not None:
            return self.workload.record(self._zipf.draw(rng), self._loaded, len(self._inserted))
        if self.workload.distribution is Distribution.LATEST:
            return there - 1 - zipfian.rank(there, rng)
        # YCSB draws from a range that includes the inserts it expects, and draws again if that record does not exist
        # yet. A timed test has no expected number of inserts, so here the range doubles whenever it is full. At least
        # half of the draws then find a record.
        room = self._loaded << ((there - 1) // self._loaded).bit_length()
        while (record := zipfian.scrambled(zipfian.rank(zipfian.SCRAMBLED_RANKS, rng)) % room) >= there:
            pass
        return record

    def new(self) -> int:
        """Allocate the number of a record to insert."""
        return next(self._numbers)

    def name(self, number: int) -> str:
        """Return the key of the inserted record with this ``number``.

        As in YCSB, the key sorts at a random position among the preloaded keys, so that scans come across it.
        """
        return f"{key(zipfian.scrambled(number) % self._loaded)}-{self._infix}{number}"

    def inserted(self, number: int) -> None:
        """Record that the insert of record ``number`` was acknowledged."""
        self._inserted.append(number)


def before(name: str) -> str:
    """Return a string that sorts just before the key ``name``, for a scan that should begin at that key.

    A scan's ``after`` parameter is exclusive. The string is ``name`` with its last character decremented and ``~``
    appended, which sorts after all characters that keys use.
    """
    return f"{name[:-1]}{chr(ord(name[-1]) - 1)}~"
