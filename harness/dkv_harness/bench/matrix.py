"""Defines the benchmark matrices. A matrix is a list of cells, and a cell is one workload configuration. Pure.

``bench --matrix`` selects a matrix, and ``--only`` filters its cells. ``ABLE`` lists what each system supports. A
system skips the cells that it does not support, and the run says so.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from fnmatch import fnmatchcase

import msgspec

from dkv_harness.errors import UsageError
from dkv_harness.generators.dialects import LINEARIZABLE, NONE
from dkv_harness.results.measurements import Cell, Loop
from dkv_harness.workloads import ycsb

IN_FLIGHT = (1, 64, 256, 1_024)
BUSY = 64
"""The number of requests in flight for workloads that are measured at only one level of concurrency.

With this many or more, the throughput is limited by the CPU and not by the disk.
"""
FEW = 4
"""The number of concurrent writers that represents a typical application.

The throughput of so few writers depends on how well their writes share commits.
"""
KEYS = 1_000
MANY_KEYS = 1_000_000
KIB = 1_024
YCSB_RECORD_BYTES = 1_000
"""The size of a YCSB record: ten fields of 100 bytes.

Some older stored runs have workloads with the same YCSB names, but with 16-byte values and another key distribution.
``compare`` never mistakes those for the current workloads, because it also matches on the value size.
"""
BATCH = 100
PAGE = 100
"""The number of keys that one scan reads."""
TXN_KEYS = 2
OFFERED_PER_S = (500, 2_000, 4_000)
"""The request rates that open-loop workloads offer.

Every compared system can serve these rates on two cores, so no queue distorts the latencies.
"""
SHARE = 0.16
"""The CPU limit of each node, as a fraction of a core, when throughput is measured against cluster size.

On two cores, nine such nodes leave enough CPU for a light load generator.
"""
READS_PER_CENT = {"mixed-95": 95, "mixed-50": 50}
"""The percentage of reads in each mixed load. These loads cycle through the keys, without a skew."""
MIXES = (*READS_PER_CENT, *ycsb.WORKLOADS)

_COMMON = (("batch", ""), ("set", ""), ("mix", LINEARIZABLE), ("get", LINEARIZABLE), ("get", NONE))

ABLE: dict[str, Sequence[tuple[str, str]]] = {
    "dkv": [*_COMMON, ("scan", LINEARIZABLE), ("txn", "")],
    "etcd": [*_COMMON, ("scan", LINEARIZABLE), ("txn", "")],
    "etcd-grpc": [*_COMMON, ("scan", LINEARIZABLE), ("txn", "")],
    "nats": [("set", "")],
    # ZooKeeper's closest equivalent of a linearizable read is a sync before each get, although a sync does not go
    # through a quorum (ZOOKEEPER-1675).
    "zookeeper": _COMMON,
    "pysyncobj": [("set", ""), ("get", NONE)],
    "an old build": _COMMON,
}
"""For each system, the pairs of (kind of operation, read level) that it supports."""
CLOSED_ONLY = frozenset({"etcd-grpc", "nats", "zookeeper"})
"""The systems that are not measured at a fixed request rate, because that load generator speaks only HTTP/1.1."""
WHOLE_SINCE = (0, 5)
"""The first version of dkv that supports every operation in the benchmark."""


def kind(operation: str) -> str:
    """Return an operation's kind: set, get, batch, scan, txn or mix."""
    return "mix" if operation in MIXES else operation.partition("-")[0]


def is_able(system: str, cell: Cell) -> bool:
    """Return whether the system supports the cell's operation, read level and kind of loop.

    A system that is not in ``ABLE`` is assumed to be another build of dkv, with its version in its name.
    """
    version = re.match(r"dkv-(\d+)\.(\d+)", system)
    row = "dkv" if version and (int(version[1]), int(version[2])) >= WHOLE_SINCE else "an old build"
    workload = ycsb.WORKLOADS.get(cell.operation)
    needed = "scan" if workload and ycsb.Operation.SCAN in workload.per_cent else kind(cell.operation)
    return (needed, cell.level) in ABLE.get(system, ABLE[row]) and (
        cell.loop is Loop.CLOSED or system not in CLOSED_ONLY
    )


def quick() -> tuple[Cell, ...]:
    """Return the most informative workloads. Measuring all of them takes about twenty minutes."""
    return (
        *(_set(in_flight) for in_flight in IN_FLIGHT),
        *(_get("leader", in_flight) for in_flight in IN_FLIGHT),
        _get("follower", BUSY),
        _get("follower", BUSY, NONE),
        _batch(16),
        _scan("leader", BUSY),
        _txn(BUSY),
    )


def ycsb_workloads() -> tuple[Cell, ...]:
    """Return the cells of YCSB's workloads A to F."""
    return tuple(map(_mix, ycsb.WORKLOADS))


def full() -> tuple[Cell, ...]:
    """Return all workloads, ordered so that those which can share a cluster are adjacent."""
    levels = sorted((*IN_FLIGHT, 16))
    cells = [_set(connections, target) for target in ("leader", "spread") for connections in levels]
    cells += [_get(target, connections) for target in ("leader", "follower", "spread") for connections in levels]
    cells += [_get(target, connections, NONE) for target in ("leader", "follower") for connections in levels]
    cells += [_mix(operation) for operation in MIXES]
    cells += [_batch(connections) for connections in (1, 16, BUSY)]
    cells += [_scan(target, connections) for target in ("leader", "follower") for connections in (1, BUSY)]
    cells += [_txn(connections) for connections in (1, BUSY)]
    for value_bytes in (KIB, 64 * KIB):
        cells += [_set(BUSY, value_bytes=value_bytes), _get("leader", BUSY, value_bytes=value_bytes)]
    cells += [_open(offered) for offered in OFFERED_PER_S]
    for nodes in (5, 7):
        cells += [_set(BUSY, nodes=nodes), _get("leader", BUSY, nodes=nodes), _get("follower", BUSY, NONE, nodes=nodes)]
    cells += [_set(BUSY, keys=MANY_KEYS), _get("leader", BUSY, keys=MANY_KEYS)]
    return tuple(cells)


def builds() -> tuple[Cell, ...]:
    """Return the five workloads in which builds of dkv are compared.

    Two have a light load: sets by one writer, and sets by a few writers. Three have a full load: sets at the leader,
    gets at the leader, and sets at a follower.
    """
    return _set(1), _set(FEW), _set(BUSY), _get("leader", BUSY), _set(BUSY, "follower")


MATRICES: dict[str, Callable[[], tuple[Cell, ...]]] = {
    "quick": quick,
    "ycsb": ycsb_workloads,
    "full": full,
    "none": lambda: (),
}


def name(cell: Cell) -> str:
    """Return a cell's name, which ``--only`` matches: ``get-none@follower 64c 16B 3n 1000keys``."""
    level = f"-{cell.level}" if cell.level and kind(cell.operation) == "get" else ""
    words = [f"{cell.operation}{level}@{cell.target}", f"{cell.connections}c", f"{cell.value_bytes}B", f"{cell.nodes}n"]
    words += [f"{cell.keys}keys"] + ([f"{cell.offered_per_s}/s"] if cell.loop is Loop.OPEN else [])
    return " ".join(words)


def narrowed(cells: Sequence[Cell], only: Iterable[str]) -> tuple[Cell, ...]:
    """Return the cells that match a pattern in ``only``. Raises UsageError if there is none.

    A pattern such as ``get* 64c`` matches a cell if each of its words matches a word of the cell's name.
    """
    patterns = [pattern.split() for pattern in only]
    chosen = tuple(cell for cell in cells if not patterns or any(_fits(cell, pattern) for pattern in patterns))
    if cells and not chosen:
        raise UsageError(f"--only matches none of: {', '.join(name(cell) for cell in cells)}")
    return chosen


def _fits(cell: Cell, pattern: Sequence[str]) -> bool:
    words = name(cell).split()
    operation = words[0].partition("@")[0]
    return all(any(fnmatchcase(word, wanted) for word in (operation, *words)) for wanted in pattern)


def _set(connections: int, target: str = "leader", *, value_bytes: int = 16, nodes: int = 3, keys: int = KEYS) -> Cell:
    return Cell(
        operation="set", target=target, connections=connections, value_bytes=value_bytes, nodes=nodes, keys=keys
    )


def _get(
    target: str,
    connections: int,
    level: str = LINEARIZABLE,
    *,
    value_bytes: int = 16,
    nodes: int = 3,
    keys: int = KEYS,
) -> Cell:
    return Cell(
        operation="get",
        target=target,
        connections=connections,
        level=level,
        value_bytes=value_bytes,
        nodes=nodes,
        keys=keys,
    )


def _mix(operation: str) -> Cell:
    cell = Cell(operation=operation, target="leader", connections=BUSY, level=LINEARIZABLE)
    return msgspec.structs.replace(cell, value_bytes=YCSB_RECORD_BYTES) if operation in ycsb.WORKLOADS else cell


def _batch(connections: int) -> Cell:
    return Cell(operation=f"batch-{BATCH}", target="leader", connections=connections)


def _scan(target: str, connections: int) -> Cell:
    return Cell(operation=f"scan-{PAGE}", target=target, connections=connections, level=LINEARIZABLE)


def _txn(connections: int) -> Cell:
    return Cell(operation=f"txn-{TXN_KEYS}", target="leader", connections=connections)


def _open(offered_per_s: int) -> Cell:
    return Cell(operation="set", target="leader", connections=BUSY, loop=Loop.OPEN, offered_per_s=offered_per_s)
