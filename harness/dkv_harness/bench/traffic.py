"""Builds a workload's requests and their order in advance, as a ``Traffic`` that a load generator repeats. Pure.

Requests cycle through the keys, so that no system benefits from one key that is always cached. Only YCSB workloads draw
keys from a skewed distribution. All randomness comes from the given ``random.Random``. A block is one period of load.
"""

from __future__ import annotations

import zlib
from bisect import bisect
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, cast

from dkv_harness.bench.matrix import BATCH, PAGE, READS_PER_CENT, TXN_KEYS, kind
from dkv_harness.generators.dialects import Dialect, FullDialect, Request
from dkv_harness.results.measurements import Cell
from dkv_harness.workloads import ycsb, zipfian
from dkv_harness.workloads.ycsb import Distribution, Operation

if TYPE_CHECKING:
    import random

DRAWS = 50_000
"""The length of a randomly drawn sequence of operations, which the load generator then repeats.

Four seconds of load go through the sequence once or twice.
"""
DISTINCT_MAX = 50_000
"""The maximum number of keys that requests cycle through. If the store has more, this many are sampled at random."""
RECENT_AFTER = 1_000
"""A newly inserted key is not used again for at least this many operations, so that its insert has completed."""
PLACES = 65_521
"""The number of different offsets at which a key's value can start in the random text that values are cut from.

The offset is the key's checksum modulo this number. The number is prime, so that keys spread over all offsets.
"""
_LETTERS = "abcdefghijklmnopqrstuvwxyz0123456789"


@dataclass(frozen=True)
class Traffic:
    """The requests of one period of load. ``order`` has indices into ``requests``, and a generator cycles
    through it.
    """

    requests: tuple[Request, ...]
    order: tuple[int, ...]
    counted_share: float = 1.0
    """The number of counted operations per request.

    It is below 1 if the load has read-modify-writes, because YCSB counts their two requests as one operation.
    """


class _TrafficBuilder:
    """Builds a ``Traffic`` that holds each distinct request once."""

    def __init__(self) -> None:
        self._index: dict[tuple[str, str], int] = {}
        self._requests: list[Request] = []
        self.order: list[int] = []

    def append(self, verb: str, key: str, make: Callable[[], Request]) -> None:
        index = self._index.setdefault((verb, key), len(self._requests))
        if index == len(self._requests):
            self._requests.append(make())
        self.order.append(index)

    def done(self) -> Traffic:
        return Traffic(tuple(self._requests), tuple(self.order))


def key(number: int) -> str:
    """Return the name of a preloaded key: k0000000 and so on."""
    return f"k{number:07d}"


class Values:
    """Gives each key a value of ``size_bytes``: a slice of one random text, so values differ and are cheap to make."""

    def __init__(self, size_bytes: int, rng: random.Random) -> None:
        self.size_bytes = size_bytes
        self._text = "".join(rng.choices(_LETTERS, k=size_bytes + PLACES))

    def of(self, name: str) -> str:
        """Return the key's value, which is the same on every call."""
        place = zlib.crc32(name.encode()) % PLACES
        return self._text[place : place + self.size_bytes]


def generate(cell: Cell, dialect: Dialect, rng: random.Random) -> Traffic:
    """Build the requests for one period of load of the workload ``cell``, in a system's request format ``dialect``."""
    operation = cell.operation
    writer = _TrafficBuilder()
    anywhere = cell.target != "leader"
    values = Values(cell.value_bytes, rng)

    def get(name: str) -> None:
        writer.append("get", name, lambda: dialect.get(name, cell.level))

    def put(name: str) -> None:
        writer.append("set", name, lambda: dialect.set(name, values.of(name), anywhere=anywhere))

    if kind(operation) == "batch":
        return _batches(cell, dialect, values, rng)
    if kind(operation) in ("scan", "txn"):
        return _multi_key(cell, cast("FullDialect", dialect), values, rng)
    if operation in ycsb.WORKLOADS:
        for action, name, limit in _ycsb(ycsb.WORKLOADS[operation], cell.keys, rng):
            if action is Operation.SCAN:
                writer.append(f"scan-{limit}", name, partial(cast("FullDialect", dialect).scan, name, limit))
            else:
                (get if action is Operation.READ else put)(name)
        return replace(writer.done(), counted_share=DRAWS / len(writer.order))
    if operation in READS_PER_CENT:
        for place in range(DRAWS):
            (get if rng.random() * 100 < READS_PER_CENT[operation] else put)(key(place % cell.keys))
    else:
        for number in _key_numbers(cell.keys, rng):
            (put if operation == "set" else get)(key(number))
    return writer.done()


def _key_numbers(keys: int, rng: random.Random) -> Sequence[int]:
    return range(keys) if keys <= DISTINCT_MAX else rng.sample(range(keys), DISTINCT_MAX)


def _batches(cell: Cell, dialect: Dialect, values: Values, rng: random.Random) -> Traffic:
    keys = [key(number) for number in _key_numbers(cell.keys, rng)]
    chunks = [keys[start : start + BATCH] for start in range(0, len(keys), BATCH)]
    anywhere = cell.target != "leader"
    requests = tuple(dialect.batch([(name, values.of(name)) for name in chunk], anywhere=anywhere) for chunk in chunks)
    return Traffic(requests, tuple(range(len(requests))))


def _multi_key(cell: Cell, dialect: FullDialect, values: Values, rng: random.Random) -> Traffic:
    """Build the traffic of scans or transactions, which touch several keys each."""
    keys = [key(number) for number in _key_numbers(cell.keys, rng)]
    if kind(cell.operation) == "scan":
        requests = [dialect.scan(name, PAGE) for name in keys[: -PAGE or None]]  # each is followed by a full page
    else:
        chunks = [keys[start : start + TXN_KEYS] for start in range(0, len(keys) - TXN_KEYS + 1, TXN_KEYS)]
        anywhere = cell.target != "leader"
        requests = [dialect.txn([(name, values.of(name)) for name in chunk], anywhere=anywhere) for chunk in chunks]
    return Traffic(tuple(requests), tuple(range(len(requests))))


def _ycsb(workload: ycsb.Workload, keys: int, rng: random.Random) -> Iterator[tuple[Operation, str, int]]:
    """Yield each request's operation, key and scan length (0 if no scan). A read-modify-write yields two requests."""
    infix = f"-new{rng.randrange(10**6):06d}-"  # so that inserts differ from those of earlier blocks
    inserted_at: list[int] = []
    # as in YCSB: twice the expected inserts
    room = keys + 2 * DRAWS * workload.per_cent.get(Operation.INSERT, 0) // 100

    def name(record: int) -> str:
        """Return a record's key. The key of a newly inserted record sorts at a random position, so that scans
        find it.
        """
        return key(record) if record < keys else f"{key(zipfian.scrambled(record) % keys)}{infix}{record}"

    def drawn(there: int) -> int:
        if workload.distribution is Distribution.LATEST:
            return there - 1 - zipfian.rank(there, rng)
        while (record := zipfian.scrambled(zipfian.rank(zipfian.SCRAMBLED_RANKS, rng)) % room) >= there:
            pass  # Draw again, as YCSB does. At least ``keys`` of the ``room`` records exist, so few draws are needed.
        return record

    for place in range(DRAWS):
        action = workload.operation(rng)
        if action is Operation.INSERT:
            yield action, name(keys + len(inserted_at)), 0
            inserted_at.append(place)
            continue
        chosen = name(drawn(keys + bisect(inserted_at, place - RECENT_AFTER)))
        if action is Operation.READ_MODIFY_WRITE:
            yield from ((Operation.READ, chosen, 0), (Operation.UPDATE, chosen, 0))
        else:
            yield action, chosen, ycsb.scan_keys(rng) if action is Operation.SCAN else 0
