"""The records of a YCSB workload as one process sees them: which key an operation takes. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from typing import Any

from dkv_harness.workloads.ycsb import Workload

PREFIX = "load:"
BATCH_COMMANDS_MAX, BATCH_BYTES_MAX = 500, 512 * 1024
"""Well within what a node takes in one batch."""


def key(number: int) -> str:
    """Of the keys that all users share."""
    return f"{PREFIX}{number:08d}"


def batches(keys: int, value: str) -> Iterator[list[dict[str, Any]]]:
    """The commands that write every record before a workload begins."""
    size = max(1, min(BATCH_COMMANDS_MAX, BATCH_BYTES_MAX // (len(value) + 64)))
    for first in range(0, keys, size):
        yield [{"cmd": "set", "key": key(number), "val": value} for number in range(first, min(first + size, keys))]


class Records:
    """``mark`` tells this process's inserts from those of other workers and earlier tests, so that each is new."""

    def __init__(self, workload: Workload, loaded: int, mark: str) -> None:
        self.workload, self._loaded, self._mark = workload, loaded, mark
        self._numbers = count(loaded)
        self._inserted: list[str] = []

    def chosen(self, rank: int) -> str:
        """The key that has this rank of popularity. It is surely there."""
        number = self.workload.record(rank, self._loaded, len(self._inserted))
        return key(number) if number < self._loaded else self._inserted[number - self._loaded]

    def before(self, rank: int) -> str:
        """After what a scan must begin, for the loaded key of this rank to be its first."""
        return key(self.workload.record(rank, self._loaded) - 1)

    def new(self) -> str:
        """A key to insert."""
        return f"{key(next(self._numbers))}-{self._mark}"

    def inserted(self, name: str) -> None:
        """Its insert was acknowledged. No rank reaches further back than there are loaded keys."""
        self._inserted.append(name)
        if len(self._inserted) >= 2 * self._loaded:
            del self._inserted[: self._loaded]
