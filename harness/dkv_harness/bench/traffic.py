"""``Traffic`` is a block's requests and their order, made beforehand for a load generator to repeat. Pure.

Keys go in turn, so that no system is helped by a cache line that is always warm; YCSB's are drawn as ``ycsb`` says.
Every draw is of the ``random.Random`` that is given.
"""

from __future__ import annotations

import zlib
from bisect import bisect
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, cast

from dkv_harness.bench.dialects import Dialect, FullDialect, Request
from dkv_harness.bench.matrix import BATCH, PAGE, READS_PER_CENT, TXN_KEYS, kind
from dkv_harness.measures.measurements import Cell
from dkv_harness.workloads import ycsb, zipfian
from dkv_harness.workloads.ycsb import Distribution, Operation

if TYPE_CHECKING:
    import random

DRAWS = 50_000
"""The length of an order that is drawn. A block of four seconds repeats it once or twice."""
DISTINCT_MAX = 50_000
"""The most distinct requests that a generator holds. Of more keys, so many are drawn."""
RECENT_AFTER = 1_000
"""A key is read at the earliest so many requests after its insert was sent, so that it exists."""
PLACES = 65_521
"""The number of offsets at which a value may begin in the text: a prime, so that a checksum spreads over all."""
_LETTERS = "abcdefghijklmnopqrstuvwxyz0123456789"


@dataclass(frozen=True)
class Traffic:
    """The requests of one block. ``order`` has indices of ``requests``, and a generator repeats it."""

    requests: tuple[Request, ...]
    order: tuple[int, ...]
    counted_share: float = 1.0
    """The share of the requests that count as operations. As in YCSB, a read-modify-write is two and counts once."""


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
    """The name of a key that is loaded before a block: k0000000 and so on."""
    return f"k{number:07d}"


class Values:
    """Gives each key a value of ``size_bytes``. Values are slices of one random text, so they differ and cost no
    time."""

    def __init__(self, size_bytes: int, rng: random.Random) -> None:
        self.size_bytes = size_bytes
        self._text = "".join(rng.choices(_LETTERS, k=size_bytes + PLACES))

    def of(self, name: str) -> str:
        """The key's value, which is always the same."""
        place = zlib.crc32(name.encode()) % PLACES
        return self._text[place : place + self.size_bytes]


def generate(cell: Cell, dialect: Dialect, rng: random.Random) -> Traffic:
    """The requests of one block of this cell."""
    operation, writer = cell.operation, _TrafficBuilder()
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
        for number in _in_turn(cell.keys, rng):
            (put if operation == "set" else get)(key(number))
    return writer.done()


def _in_turn(keys: int, rng: random.Random) -> Sequence[int]:
    return range(keys) if keys <= DISTINCT_MAX else rng.sample(range(keys), DISTINCT_MAX)


def _batches(cell: Cell, dialect: Dialect, values: Values, rng: random.Random) -> Traffic:
    keys = [key(number) for number in _in_turn(cell.keys, rng)]
    chunks = [keys[start : start + BATCH] for start in range(0, len(keys), BATCH)]
    anywhere = cell.target != "leader"
    requests = tuple(dialect.batch([(name, values.of(name)) for name in chunk], anywhere=anywhere) for chunk in chunks)
    return Traffic(requests, tuple(range(len(requests))))


def _multi_key(cell: Cell, dialect: FullDialect, values: Values, rng: random.Random) -> Traffic:
    """The traffic of scans or transactions, which touch several keys each."""
    keys = [key(number) for number in _in_turn(cell.keys, rng)]
    if kind(cell.operation) == "scan":
        requests = [dialect.scan(name, PAGE) for name in keys[: -PAGE or None]]  # behind each are enough for a page
    else:
        chunks = [keys[start : start + TXN_KEYS] for start in range(0, len(keys) - TXN_KEYS + 1, TXN_KEYS)]
        anywhere = cell.target != "leader"
        requests = [dialect.txn([(name, values.of(name)) for name in chunk], anywhere=anywhere) for chunk in chunks]
    return Traffic(tuple(requests), tuple(range(len(requests))))


def _ycsb(workload: ycsb.Workload, keys: int, rng: random.Random) -> Iterator[tuple[Operation, str, int]]:
    """Each request's operation, its key, and the length of a scan. A read-modify-write is two requests."""
    mark = f"-new{rng.randrange(10**6):06d}-"  # An earlier block has inserted others.
    inserted_at: list[int] = []
    room = keys + 2 * DRAWS * workload.per_cent.get(Operation.INSERT, 0) // 100  # YCSB's: twice the expected inserts

    def name(record: int) -> str:
        """An inserted record lies anywhere among the others, where scans meet it."""
        return key(record) if record < keys else f"{key(zipfian.scrambled(record) % keys)}{mark}{record}"

    def drawn(there: int) -> int:
        if workload.distribution is Distribution.LATEST:
            return there - 1 - zipfian.rank(there, rng)
        while (record := zipfian.scrambled(zipfian.rank(zipfian.SCRAMBLED_RANKS, rng)) % room) >= there:
            pass  # As YCSB does. At least ``keys`` of ``room`` records are there, so this ends after a few draws.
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
