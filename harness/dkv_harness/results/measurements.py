"""The raw results of a benchmark run: ``Sample``, ``Figure`` and ``EventList``.

A cell is one workload configuration, and a block is one uninterrupted period of load on one system. Each block gives a
``Sample``. In each round of a cell, every system gets one block, back to back, so systems are compared by their ratio
within a round. A ``Figure`` is a measurement that is a single number, such as one failover time.

Everything that is shown (medians, ranges, ratios, plots) is computed from these records. They are stored, so that it
can be computed again.
"""

from enum import StrEnum

import msgspec

HIGHEST_RATE = "highest-rate"
"""The name of the figure that ``--dkv-find-limit`` records. It has a ``note`` if the search was cut short."""
LIMITED_BY = "limited_by"
"""The field of a load test's manifest that says what limited its search; "" if that is unknown."""
CPU_LIMITER = "cpu_limiter"
"""The field of a manifest that names how a CPU limit was applied. A run without it has used a cgroup's quota."""
CGROUP = "cgroup"
CPU_MODEL = "cpu_model"
"""The field of a manifest's ``host`` with the CPU's model. It is "" if that is unknown, and absent before 0.18."""
FAULTS = "active_faults"
"""The field of a load test's manifest that lists the faults from before the test; None or absent if unknown."""
DEFINITIONS = "definitions"
"""A key in a manifest or an event's row. Its value maps the name of each result to the version of its definition.

A result that is not listed has version 1. Increase a result's version when its meaning changes, because ``compare``
compares two results only if their versions are equal.
"""
LIMIT_GAP = 1.15
"""The factor by which the results of two equal searches for the highest rate differ by chance."""


class Loop(StrEnum):
    """How load is paced.

    In a closed loop, each reply triggers the next request. In an open loop, requests are sent on a fixed schedule,
    whether or not earlier ones were answered.
    """

    CLOSED = "closed"
    OPEN = "open"


class Cell(msgspec.Struct, frozen=True, kw_only=True):
    """One workload configuration of a benchmark.

    - ``operation``: set, get, batch-100, ycsb-a and so on.
    - ``target``: the nodes that get the requests: leader, follower or spread (all nodes).
    - ``level``: the consistency level of the reads; "" if there are none.
    - ``offered_per_s``: the request rate of an open loop; 0 for a closed loop.
    """

    operation: str
    target: str
    connections: int
    """The number of connections for an open loop, or the number of requests in flight for a closed loop.

    In a closed loop, a system's client may send those requests over fewer connections (see ``Sample.connections``).
    """
    level: str = ""
    value_bytes: int = 16
    nodes: int = 3
    keys: int = 1_000
    loop: Loop = Loop.CLOSED
    offered_per_s: int = 0

    def without_keys(self) -> Cell:
        """Return the cell of a load that makes its own requests, so that no level, size or number of keys applies."""
        return msgspec.structs.replace(self, level="", value_bytes=0, keys=0)


class Sample(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one block: one system under one cell's load for ``duration_s``.

    - ``started_s``: seconds since this part of the run began.
    - ``completed``: successful operations. A batch of 100 counts as 100.
    - ``*_ms``: latencies of the successful requests. In an open loop they count from the scheduled start.
    - ``*_cores``: CPU use in cores, of the load generator, of all nodes, and of the busiest node.
    - ``histogram``: the latencies in microseconds, in HdrHistogram's V2 encoding; "" if the load generator gives none.
    """

    system: str
    cell: Cell
    round: int
    started_s: float
    duration_s: float
    generator: str
    completed: int
    failed: int
    p50_ms: float
    p90_ms: float
    p99_ms: float
    p999_ms: float
    max_ms: float
    generator_cores: float
    server_cores: float
    busiest_cores: float
    load_average: float
    histogram: str = ""
    part: int = 1
    """The part of the run that took the sample. Each ``bench --into`` adds a part to an existing run."""
    connections: int = 0
    """The number of connections that carried the load; 0 means ``cell.connections``."""
    served: int | None = None
    """The number of replies according to the servers' own counter, or None if the system has no such counter.

    The benchmark has checked this number against the load generator's count.
    """

    @property
    def rate_per_s(self) -> float:
        """Successful operations per second."""
        return self.completed / self.duration_s


class Figure(msgspec.Struct, frozen=True, kw_only=True):
    """A measurement that is a single number. ``name`` says what was measured: failover, restart, memory-per-key, …"""

    system: str
    name: str
    round: int
    value: float
    unit: str
    nodes: int = 3
    keys: int = 0
    note: str = ""
    part: int = 1


class Source(msgspec.Struct, frozen=True):
    """The raw ``Sample`` from which the ``Figure`` values of one workload (``load``) were computed.

    It is stored only so that warnings can be derived from it, and appears in no table.
    """

    load: str
    sample: Sample


class EventList(msgspec.Struct, frozen=True):
    """A list of events (commands such as ``kill leader``) and the conditions under which they ran.

    Rounds are shown in one table only if all these fields are equal.
    """

    title: str
    """The list as it was typed, such as ``churn``."""
    commands: tuple[str, ...]
    window_s: float
    has_kernel_network: bool
    has_fuse: bool

    @property
    def conditions(self) -> tuple[float, bool, bool]:
        """The fields that must be equal for two measurements of an event to be comparable."""
        return self.window_s, self.has_kernel_network, self.has_fuse
