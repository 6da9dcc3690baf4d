"""YCSB's core workloads A to F, which both ``bench`` and the Locust users run. No I/O.

The shares of the operations and the lengths of scans are YCSB's defaults (Cooper et al., SoCC 2010). A record is one
value here, not ten fields. A record is chosen by drawing a rank of popularity, which ``Workload.record`` maps to the
record. YCSB's own way of choosing, which is less skewed, is in the module ``zipfian``. All randomness comes from the
``random.Random`` that is passed in.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import random

THETA = 0.99
"""YCSB's exponent of Zipf's law."""
SCAN_KEYS_MAX = 100
"""The longest scan. Lengths are uniform from 1 to this."""
_STRIDE = 2_654_435_761
"""The multiplier that scatters popularity ranks over the records.

It is a prime that is greater than any number of records. So ``rank * _STRIDE % loaded`` maps the ranks one-to-one onto
the ``loaded`` records.
"""


class Operation(StrEnum):
    """The kinds of YCSB operation.

    An update writes an existing key, an insert a new one. A read-modify-write reads a key and then updates it.
    """

    READ = "read"
    UPDATE = "update"
    INSERT = "insert"
    SCAN = "scan"
    READ_MODIFY_WRITE = "read-modify-write"


class Distribution(StrEnum):
    """Which records are popular. Both follow Zipf's law with ``THETA``; ``Workload.record`` explains the difference."""

    ZIPFIAN = "zipfian"
    LATEST = "latest"


@dataclass(frozen=True)
class Workload:
    """A mix of operations, and how their records are chosen."""

    title: str
    per_cent: Mapping[Operation, int]
    distribution: Distribution = Distribution.ZIPFIAN

    def operation(self, rng: random.Random) -> Operation:
        """Draw the kind of the next operation."""
        place = rng.random() * 100
        for operation, per_cent in self.per_cent.items():
            if (place := place - per_cent) < 0:
                return operation
        raise AssertionError(f"the shares of {self.title} do not add up to 100")

    def record(self, rank: int, loaded: int, inserted: int = 0) -> int:
        """Return the number of the record that has the popularity rank ``rank``, where 0 is the most popular.

        Records 0 to ``loaded - 1`` existed before the run, and ``inserted`` more certainly exist by now. With the
        distribution ``LATEST``, the newest records are the most popular. Otherwise the popular records are scattered
        among the preloaded ones, so that no single scan covers them all.
        """
        assert 0 <= rank < loaded, f"rank {rank} of {loaded} records"
        if self.distribution is Distribution.LATEST:
            return loaded + inserted - 1 - rank
        return rank * _STRIDE % loaded


def scan_keys(rng: random.Random) -> int:
    """Draw the number of keys for the next scan."""
    return rng.randint(1, SCAN_KEYS_MAX)


WORKLOADS: Mapping[str, Workload] = {
    "ycsb-a": Workload("update heavy", {Operation.READ: 50, Operation.UPDATE: 50}),
    "ycsb-b": Workload("read mostly", {Operation.READ: 95, Operation.UPDATE: 5}),
    "ycsb-c": Workload("read only", {Operation.READ: 100}),
    "ycsb-d": Workload("read latest", {Operation.READ: 95, Operation.INSERT: 5}, Distribution.LATEST),
    "ycsb-e": Workload("short ranges", {Operation.SCAN: 95, Operation.INSERT: 5}),
    "ycsb-f": Workload("read-modify-write", {Operation.READ: 50, Operation.READ_MODIFY_WRITE: 50}),
}
