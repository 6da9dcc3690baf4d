"""Labels, number formats and colours that summaries, charts and comparisons share. Pure.

A cell is one workload configuration, and a figure is a measurement that is a single number (see ``measurements``).
"""

import math
from dataclasses import dataclass

from dkv.notation import counted
from dkv_harness.results.measurements import Cell, Loop
from dkv_harness.results.statistics import Interval, Spread

NOTHING = "–"


def number(value: float) -> str:
    """Format a number with at least three significant digits, but at most four decimals: 12,345, 12.3, 0.123, ∞."""
    if math.isinf(value):
        return "∞"
    rounded = float(f"{value:.3g}")
    if abs(rounded) >= 100 or rounded == 0:
        return f"{value:,.0f}"
    digits = 2 - math.floor(math.log10(abs(rounded)))
    return f"{value:.{min(digits, 4)}f}"


def duration(ms: float) -> str:
    """Format a time in the unit that suits it: 850 µs, 13.3 ms, 1.20 s."""
    if math.isinf(ms) or not ms:
        return number(ms)
    if ms < 0.9995:
        return f"{ms * 1e3:.0f} µs"
    return f"{number(ms)} ms" if ms < 999.5 else f"{number(ms / 1e3)} s"


def short(value: float) -> str:
    """Format a number for an axis: 1k, 25k, 1M, 0.5."""
    for unit, size in (("M", 1e6), ("k", 1e3)):
        if abs(value) >= size:
            return f"{value / size:g}{unit}"
    return f"{value:g}"


def short_duration(ms: float) -> str:
    """Format a time for an axis: 0, 500 ms, 1.5 s."""
    if ms >= 1e3:
        return f"{ms / 1e3:g} s"
    return f"{ms:g} ms" if ms else "0"


def truncated(text: str, chars_max: int) -> str:
    """Cut off the end of a text that is too long for its place, and mark the cut."""
    return text if len(text) <= chars_max else f"{text[: chars_max - 1]}…"


def size(value_bytes: int) -> str:
    """Format a size in bytes: ``16 B``, ``1 KiB``, ``64 KiB``."""
    return f"{value_bytes // 1024} KiB" if value_bytes % 1024 == 0 and value_bytes else f"{value_bytes} B"


def spread(values: Spread, unit: str = "") -> str:
    """Format the median and the range: ``8.11 (7.90–8.40)``, ``17,250/s (16,400–19,700)``."""
    return f"{number(values.median)}{unit} ({extent(values)})"


def extent(values: Spread) -> str:
    """Format the range: ``7.90–8.40``."""
    return f"{number(values.low)}–{number(values.high)}"


def ratio(value: float, interval: Interval) -> str:
    """Format a ratio and its interval: ``2.61 [2.44, 2.80]``. An interval from too few rounds is omitted."""
    return (
        f"{number(value)} [{number(interval.low)}, {number(interval.high)}]"
        if interval.says_something
        else number(value)
    )


WHERE = {"leader": "at the leader", "follower": "at a follower", "spread": "over all nodes"}
BY_LOCUST = "by Locust"
LEVELS = {"none": "stale "}


def operation(cell: Cell) -> str:
    """Name a cell's operation: ``set``, ``linearizable get``, ``stale get``, ``batch of 100``, ``mixed 95/5``, …"""
    name, _, more = cell.operation.partition("-")
    if name == "ycsb":
        return f"YCSB {more.upper()}"
    if name == "mixed" and more.isdigit():
        return f"mixed {more}/{100 - int(more)}"
    if name == "batch":
        return f"batch of {more}"
    if name == "scan":
        return f"page of {more} keys"
    if name == "txn":
        return f"transaction on {more} keys"
    return (LEVELS.get(cell.level, f"{cell.level} " if cell.level else "")) + cell.operation


def work(cell: Cell) -> str:
    """Name a cell's operation and its target: ``linearizable get at a follower``."""
    return f"{operation(cell)} {WHERE.get(cell.target, cell.target)}"


USUAL = Cell(operation="set", target="leader", connections=64)
"""The default workload configuration. A summary states its properties once, and a row names only those that differ."""


def unusual(cell: Cell) -> list[str]:
    """List how a cell differs from USUAL: an open loop's rate, ``64 KiB``, ``5 nodes``, ``1M keys``."""
    parts = [f"{cell.offered_per_s:,}/s offered"] if cell.loop is Loop.OPEN else []
    parts += [size(cell.value_bytes)] if cell.keys and cell.value_bytes != USUAL.value_bytes else []
    parts += [f"{cell.nodes} nodes"] if cell.nodes not in (0, USUAL.nodes) else []
    return parts + ([f"{short(cell.keys)} keys"] if cell.keys not in (0, USUAL.keys) else [])


def place(cell: Cell) -> str:
    """Describe a cell in one line: ``set at the leader, 64 in flight, 64 KiB``."""
    if cell.target == BY_LOCUST and cell.loop is Loop.OPEN:  # Locust adds as many users as the rate needs.
        return ", ".join([work(cell), *unusual(cell)])
    return ", ".join([work(cell), pressure(cell), *unusual(cell)])


def pressure(cell: Cell) -> str:
    """Describe a cell's concurrency: ``1,024 in flight``, or ``64 connections`` for an open loop."""
    return counted(cell.connections, "connection") if cell.loop is Loop.OPEN else f"{cell.connections:,} in flight"


# A system or a figure that is not listed below is shown under its own name. The colours are from Okabe and Ito's
# palette, which colour-blind people can tell apart. Each system has the same colour and marker in every plot.


OURS = "dkv"
ASYNC_CLIENT = "dkv AsyncClient"
CLIENT = "dkv Client"
"""The system names under which ``bench --matrix events`` reports dkv when it is used through its own Python clients.

In that benchmark, the name OURS stands for dkv with the generic retry policy that all systems get
(``bench.events.policy``).
"""
ETCD_GRPC = "etcd-grpc"
"""etcd reached by gRPC."""
ETCD_JSON = "etcd"
"""The system name for etcd when it is accessed through its JSON gateway.

The plain name "etcd" has this meaning in all saved runs. It must keep it, so that ``compare`` never compares gateway
results with gRPC results.
"""
BEFORE, ONE_GROUP, SIX_OF_3, SIX_OF_5, PER_NODE = SHARDING = (
    "before", "1 group", "6 groups of 3", "6 groups of 5", "a group per node"
)  # fmt: skip
"""The cluster layouts that ``--matrix shards`` compares. BEFORE is a single Raft group on another build of dkv."""


def is_other_build(system: str) -> bool:
    """Return whether ``system`` is the name that ``cluster.processes.builds`` gives to another build of dkv."""
    return system.startswith(f"{OURS}-")


@dataclass(frozen=True, slots=True)
class Style:
    """A system's label, its colours on a white page and on GitHub's dark page, and its matplotlib marker."""

    label: str
    light: str
    dark: str
    marker: str


SYSTEMS: dict[str, Style] = {
    "dkv": Style("dkv", "#c2410c", "#ff8a5c", "o"),
    ASYNC_CLIENT: Style(ASYNC_CLIENT, "#a17c00", "#f5d547", "P"),
    CLIENT: Style(CLIENT, "#7e22ce", "#d8b4fe", "p"),
    ETCD_GRPC: Style("etcd (gRPC)", "#0072b2", "#58b0ea", "D"),
    ETCD_JSON: Style("etcd (JSON)", "#5b8fb0", "#a5d6f7", "s"),
    "nats": Style("NATS", "#b0558a", "#e79cc6", "v"),
    "zookeeper": Style("ZooKeeper", "#00805f", "#35c79a", "^"),
    "pysyncobj": Style("PySyncObj's example", "#4d4d4d", "#c9c9c9", "X"),
}
SHARDING_STYLES: dict[str, Style] = {
    PER_NODE: Style(PER_NODE, "#c2410c", "#ff8a5c", "o"),
    ONE_GROUP: Style(ONE_GROUP, "#0072b2", "#58b0ea", "s"),
    BEFORE: Style("1 group of the other build", "#4d4d4d", "#c9c9c9", "X"),
}
"""The plot styles of the cluster layouts in ``--matrix shards``.

They reuse the colours of SYSTEMS, because the two never appear in the same plot.
"""
ALL, READS, WRITES = "all requests", "reads", "writes"
KIND_STYLES: dict[str, Style] = {
    ALL: Style(ALL, "#4d4d4d", "#c9c9c9", "D"),
    READS: Style(READS, "#0072b2", "#58b0ea", "s"),
    WRITES: Style(WRITES, "#c2410c", "#ff8a5c", "o"),
}
SERIES_STYLES = tuple(SYSTEMS[name] for name in (ETCD_GRPC, OURS, "zookeeper", CLIENT, ASYNC_CLIENT, "pysyncobj"))
"""The line styles for the plots of ``measure``: one for each value of the second varied factor."""
OTHER_STYLES: tuple[Style, ...] = (
    Style("", "#6b4fbb", "#b39df5", "h"),
    Style("", "#946200", "#f0b44d", "<"),
    Style("", "#00707f", "#4cc9d9", ">"),
    Style("", "#9d174d", "#f472b6", "*"),
)
"""The styles of systems that have none of their own."""


def style(system: str) -> Style:
    """Return a system's style. That of an unknown system depends only on its name, so it is the same in every plot."""
    known = SYSTEMS.get(system) or SHARDING_STYLES.get(system) or KIND_STYLES.get(system)
    if known:
        return known
    other = OTHER_STYLES[sum(system.encode()) % len(OTHER_STYLES)]
    return Style(system, other.light, other.dark, other.marker)


def order(system: str) -> tuple[int, str]:
    """Return a sort key for systems: those in SYSTEMS in that order (dkv first), then the others by name."""
    return (list(SYSTEMS).index(system) if system in SYSTEMS else len(SYSTEMS), system)


@dataclass(frozen=True, slots=True)
class FigureName:
    """A figure's label, and whether a higher value is better."""

    label: str
    more_is_better: bool = False


OVERVIEW = {
    "lone-set": "Writes, 1 client",
    "lone-get": "Reads, 1 client",
    "get-among-sets": "Reads under 8 writers",
    "few-set": "Writes, 4 clients",
    "busy-set": "Writes, 64 clients",
    "busy-get": "Reads, 64 clients",
    "follower-set": "Writes via a follower, 64 clients",
    "large-set": "Writes of 64 KiB, 64 clients",
}
"""Maps the name of each load of ``--figures overview`` to its label."""

FIGURES: dict[str, FigureName] = {
    **{
        f"{load}-{figure}": FigureName(f"{label}: {what}", more_is_better=figure == "rate")
        for load, label in OVERVIEW.items()
        for figure, what in {"rate": "throughput", "mean": "mean latency", "p99": "p99 latency"}.items()
    },
    "failover": FigureName("leader killed (kill -9) → next acknowledged write"),
    "false-elections": FigureName("spurious elections in 10 minutes under full load"),
    "first-write": FigureName("start of the nodes → first acknowledged write"),
    "restart": FigureName("restart of a node → it serves again"),
    "memory-per-key": FigureName("memory per key per node (values of 100 B)"),
    "disk-per-key": FigureName("disk per key per node (values of 100 B)"),
    "disk-per-write": FigureName("disk per set, all nodes"),
    "wire-per-write": FigureName("peer traffic per set, all nodes"),
    "cpu-per-operation": FigureName("CPU time per set, all nodes"),
    "watch-delay": FigureName("set sent → the last of 100 watchers has its event"),
    "install-time": FigureName("snapshot install at a new node"),
    "install-p99-ratio": FigureName("p99 of sets while a snapshot is installed, relative to normal"),
    "rate-by-nodes": FigureName("sets at the leader, 64 connections, as the cluster grows", more_is_better=True),
    "rate-by-keys": FigureName("sets at the leader, 64 connections, as the keys grow", more_is_better=True),
    "log-path-rate": FigureName("Raft and log in process, 64 outstanding", more_is_better=True),
    "log-path-sustained-rate": FigureName(
        "Raft and log in process over 60 s, checkpoints included", more_is_better=True
    ),
    "log-path-p99": FigureName("p99 of Raft and log in process over 60 s"),
    **{
        name: FigureName(label, more_is_better=True)
        for name, label in {
            "set-pipelined": "sets, 64 pipelined on one connection",
            "set-connected": "sets on 64 connections",
            "get-pipelined": "linearizable gets, 64 pipelined on one connection",
            "get-connected": "linearizable gets on 64 connections",
            "set-1-client": "sets of 1 client",
            "set-8-clients": "sets of 8 clients",
            "async-client": "sets of one `AsyncClient` with 256 tasks",
            "import": "keys of `dkv import`",
        }.items()
    },
    # The figures of --matrix shards.
    **{
        f"{name}-{clients}": FigureName(f"{what}, {clients} clients", more_is_better=name == "rate")
        for clients in (64, 256)
        for name, what in {"rate": "sets", "cpu": "CPU time per set", "p99": "p99", "generator": "generator"}.items()
    },
    **{
        f"{load}-n{node}": FigureName(f"share of n{node} in the sets, {what}")
        for load, what in {"uniform": "uniform keys", "unbalanced": "hot keys", "balanced": "after balancing"}.items()
        for node in range(1, 6)
    },
    "batch": FigureName("median of a batch of 100, 1 client"),
    "idle": FigureName("share of a core that an idle node takes"),
    "uneven-slots": FigureName("slots of a group, max minus min"),
    "uneven-replicas": FigureName("replicas of a node, max minus min"),
    "uneven-leaderships": FigureName("leaderships of a node, max minus min"),
    "join-replicas": FigureName("a node joins: replicas that it takes"),
    "join-leaderships": FigureName("a node joins: leaderships that it takes"),
    "join-others": FigureName("a node joins: moves that are not to it"),
    "join-uneven": FigureName("a node joins: the greatest unevenness afterwards"),
    "usual-p99": FigureName("p99 between moves"),
    "moving-p99": FigureName("p99 while 64 slots move"),
    "moving-errors": FigureName("errors while 64 slots move"),
    "moving-time": FigureName("time to move 64 slots"),
    "pause": FigureName("p99 of the pauses of moving slots, 64 clients"),
    "pause-few": FigureName("p99 of the pauses of moving slots, 8 clients"),
    "hot-slots": FigureName("slots moved for hot keys"),
    "unbalanced-group": FigureName("share of the busiest group, hot keys"),
    "balanced-group": FigureName("share of the busiest group, after balancing"),
    "set-rate": FigureName("sets, 64 clients", more_is_better=True),
    "set-cpu": FigureName("CPU time per set, 64 clients"),
    "batch-time": FigureName("batch of 100, over groups with `atomic=false`"),
    "shared-rate": FigureName("sets with an equal share of a core for each node", more_is_better=True),
    "shared-use": FigureName("mean use of the nodes' shares", more_is_better=True),
}


def figure_name(name: str) -> FigureName:
    """Look up a figure's label and direction. For an unknown figure, lower is better unless its name ends in "rate"."""
    return FIGURES.get(name) or FigureName(name.replace("-", " "), more_is_better=name.endswith("rate"))


def dkv_requests(ratio: float) -> str:
    """Say how many requests to dkv one request to the services has caused."""
    return f"one request caused {ratio:.{1 if ratio >= 10 else 2}f} requests to dkv"
