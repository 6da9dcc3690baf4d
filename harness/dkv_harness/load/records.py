"""The records of a YCSB workload as one process sees them: which key an operation takes. Pure."""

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
BATCH_COMMANDS_MAX, BATCH_BYTES_MAX = 500, 512 * 1024
"""Well within what a node takes in one batch."""


def key(number: int) -> str:
    """The name of one of the keys that all users share."""
    return f"{PREFIX}{number:08d}"


def batches(keys: int, value: str) -> Iterator[list[dict[str, Any]]]:
    """The commands that write every record before a workload begins."""
    size = max(1, min(BATCH_COMMANDS_MAX, BATCH_BYTES_MAX // (len(value) + 64)))
    for first in range(0, keys, size):
        yield [{"cmd": "set", "key": key(number), "val": value} for number in range(first, min(first + size, keys))]


class Records:
    """Chooses the keys of a workload's operations. Records are numbered: first the loaded ones, then this process's
    inserts as they were acknowledged, which take eight bytes each. ``mark`` tells its inserts from those of other
    workers and earlier tests, so that each is new.

    With ``zipf`` the ranks are drawn by that, among as many records as were loaded, in place of YCSB's own skew.
    """

    def __init__(self, workload: Workload, loaded: int, mark: str, zipf: Zipf | None = None) -> None:
        self.workload, self._loaded, self._mark, self._zipf = workload, loaded, mark, zipf
        self._numbers = count(loaded)
        self._inserted = array("Q")

    def chosen(self, rng: random.Random) -> str:
        """The key of the next read, update or scan. It is surely there."""
        record = self._record(rng)
        return key(record) if record < self._loaded else self.name(self._inserted[record - self._loaded])

    def _record(self, rng: random.Random) -> int:
        there = self._loaded + len(self._inserted)
        if self._zipf is not None:
            return self.workload.record(self._zipf.draw(rng), self._loaded, len(self._inserted))
        if self.workload.distribution is Distribution.LATEST:
            return there - 1 - zipfian.rank(there, rng)
        # YCSB leaves room for the inserts that it expects, and draws again if a record is not there yet. A test of a
        # given time expects no number, so the room doubles when it is full. At least every other draw hits.
        room = self._loaded << ((there - 1) // self._loaded).bit_length()
        while (record := zipfian.scrambled(zipfian.rank(zipfian.SCRAMBLED_RANKS, rng)) % room) >= there:
            pass
        return record

    def new(self) -> int:
        """The number of a record to insert."""
        return next(self._numbers)

    def name(self, number: int) -> str:
        """The key of a new record. As in YCSB it lies anywhere among the others, where scans meet it."""
        return f"{key(zipfian.scrambled(number) % self._loaded)}-{self._mark}{number}"

    def inserted(self, number: int) -> None:
        """Record that the insert of record ``number`` was acknowledged."""
        self._inserted.append(number)


def before(name: str) -> str:
    """The ``after`` of a scan whose first key is to be ``name``. ``~`` sorts behind every character of these keys."""
    return f"{name[:-1]}{chr(ord(name[-1]) - 1)}~"
