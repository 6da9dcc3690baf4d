"""A run records a ``Sample`` for each block of load, and a ``Figure`` for each single measurement.

Everything that is shown (medians, spreads, ratios, plots) is computed from these, and they are kept, so that it can be
computed again. Samples of one cell and one round were taken in turn, system by system: ratios are taken pair by pair.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Any

import msgspec

HIGHEST_RATE = "highest-rate"
"""The figure of a load test's search for the limit. With a ``note`` the search did not come to its end."""
LIMIT_GAP = 1.15
"""A search ends when the rate that failed is at most so many times the one that held: runs differ by as much."""


class Loop(StrEnum):
    """Closed: each answer is followed by the next request. Open: at intended times, whatever became of the last."""

    CLOSED = "closed"
    OPEN = "open"


class Cell(msgspec.Struct, frozen=True, kw_only=True):
    """One place of the matrix. ``operation``: set, get, batch-100, ycsb-a … ``level``: of its reads, "" without any.
    ``target``: leader, follower or spread (over all nodes). ``offered_per_s``: of an open loop, 0 of a closed one."""

    operation: str
    target: str
    connections: int
    """Of a closed loop, the requests in flight: each system takes them on as many connections as suit it, up to so
    many (``Sample.connections``). Of an open loop, the connections."""
    level: str = ""
    value_bytes: int = 16
    nodes: int = 3
    keys: int = 1_000
    loop: Loop = Loop.CLOSED
    offered_per_s: int = 0


class Sample(msgspec.Struct, frozen=True, kw_only=True):
    """One system under one cell's load for ``duration_s``, ``started_s`` after its part of the run began. Latencies in
    ms, of what succeeded (open loop: from the intended start); CPU in cores. ``completed`` counts operations: a batch
    of 100 is 100. ``histogram``: HDR V2 encoded, microseconds, "" where the generator gives none."""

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
    """The part of the run that took the sample (``bench --into``)."""
    connections: int = 0
    """The connections that carried the load; 0 if as many as the cell names."""
    served: int | None = None
    """Replies by the servers' own counter, which agreed with the generator's; None for a system without one."""

    @property
    def rate_per_s(self) -> float:
        """Operations that succeeded, a second."""
        return self.completed / self.duration_s


class Figure(msgspec.Struct, frozen=True, kw_only=True):
    """One measurement of one thing: ``name`` (failover, first-write, restart, memory-per-key, …) in ``unit``."""

    system: str
    name: str
    round: int
    value: float
    unit: str
    nodes: int = 3
    keys: int = 0
    note: str = ""
    part: int = 1


class EventList(msgspec.Struct, frozen=True):
    """A list of events and the conditions under which it ran. Only rounds that agree in all of it share a table."""

    title: str
    """The list as it was typed, such as ``churn``."""
    commands: tuple[str, ...]
    window_s: float
    has_kernel_network: bool
    has_fuse: bool

    @property
    def conditions(self) -> tuple[float, bool, bool]:
        """What must agree for an event's figures to be compared."""
        return self.window_s, self.has_kernel_network, self.has_fuse


class EventRow(msgspec.Struct, frozen=True):
    """What one event cost one system in one round. ``cost`` is made by ``event_costs.kept_rows``."""

    events: EventList
    system: str
    round: int
    cost: dict[str, Any]
