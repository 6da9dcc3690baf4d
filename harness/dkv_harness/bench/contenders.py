"""Defines ``Contender``, a cluster of one system in a benchmark, with methods to put it under load and to time it.

``Runner`` starts all clusters of a comparison together, and pauses all but one with SIGSTOP. Idle clusters would take
CPU time from the one being measured. (Three idle nodes use 0.06 cores for dkv, 0.04 for etcd, 0.02 for PySyncObj and
0.01 for ZooKeeper, and more after a load.) A resumed cluster may hold an election, so ``resume_all`` waits until all
nodes follow one leader, and that leader has acknowledged a write.

Invariant: no node's status is polled while it is under load.
"""

import asyncio
import math
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import psutil

from dkv_harness.bench import fairness
from dkv_harness.bench.generator_process import LoadResult
from dkv_harness.bench.traffic import Traffic, Values
from dkv_harness.cluster.access.exchange import ANONYMOUS, Credentials, Unanswered, exchange
from dkv_harness.errors import NodeDied, Refused, Undecided
from dkv_harness.generators.dialects import Dialect
from dkv_harness.results.measurements import Cell
from dkv_harness.runtime.awake_clock import AwakeDeadline
from dkv_harness.systems.supervised.adapted import AdaptedSystem
from dkv_harness.systems.supervised.dkv import DkvSystem

SERVE_S = 60.0
"""The timeout for the first write of a new cluster, or after a leader's death."""
CHECK_S = 5.0
"""How often ``first_acknowledged`` checks for dead nodes while it waits for a write to succeed.

A normal failover is over before the first check, so the checks do not disturb its measurement.
"""
SETTLE_S = 30.0
"""How long to wait for all nodes to follow one leader, after nodes were resumed or restarted."""
STEADY_S = 0.3
"""A cluster counts as stable once its leader has not changed for this long, a few heartbeats in every system."""
POLL_S = 0.02
ATTEMPT_S = 0.25
"""The timeout of one write attempt in ``first_acknowledged``."""
OPEN_S_MAX = 4 * ATTEMPT_S
"""The maximum time for which one write attempt may block. It determines the size of the thread pool.

It exceeds ATTEMPT_S because some systems' clients apply that timeout to each step of an attempt.
"""
STATUS_S = 1.0
"""The timeout of a single request outside the load. A running node answers within milliseconds."""
LOG_LINES = 20
METRICS_S = 10.0
ONE_EACH = sys.maxsize
"""The value in ``connection_counts`` that means one connection per request in flight."""


class Unmeasurable(Refused):
    """The system under test refuses the operations of this load. It still runs, and other loads can be measured."""


@dataclass(frozen=True, slots=True)
class Leader:
    """The node that leads, and the term or epoch in which it was elected."""

    name: str
    term: int


class Contender(ABC):
    """One system in a benchmark. A subclass sets the attributes below. Methods that wait raise HarnessError."""

    name: str
    system: DkvSystem | AdaptedSystem
    """Starts, stops, kills and observes the nodes."""
    durability: str
    """A description of which failures an acknowledged write survives."""
    dialect: Dialect
    credentials: Credentials = ANONYMOUS
    """Names the CA certificate to trust, if the cluster uses TLS."""
    batch_max: ClassVar[int]
    """The most sets in one request when keys are preloaded."""
    connection_counts: ClassVar[Sequence[int]] = (ONE_EACH,)
    """The candidate numbers of connections per node. The warm-up tries them, and the fastest is used for measuring."""
    first_write_s: float
    """The time from the start of the nodes to the first acknowledged write. ``start`` sets it."""

    @abstractmethod
    async def start(self) -> None:
        """Start the system, and time its first write."""

    @abstractmethod
    def version(self) -> str:
        """Return the program's name and version."""

    @abstractmethod
    def peer_ports(self) -> frozenset[int]:
        """Return the ports on which the nodes talk to each other."""

    @abstractmethod
    def acknowledges(self, address: str, timeout_s: float = STATUS_S) -> bool:
        """Send one write to this node, and return whether it was acknowledged within ``timeout_s``. Blocks."""

    @abstractmethod
    def holds(self, address: str, key: str) -> bool:
        """Return whether the node has the key in its local state, by a stale read. Blocks for up to STATUS_S."""

    @abstractmethod
    async def load(
        self, cell: Cell, traffic: Traffic, addresses: Sequence[str], duration_s: float, connections: int
    ) -> LoadResult:
        """Send the cell's load to these nodes for ``duration_s``, over ``connections`` connections in total."""

    async def served(self, addresses: Sequence[str]) -> int | None:
        """Return how many replies these nodes have sent, by their own counters; None if the system has none."""
        return None

    @abstractmethod
    async def fill(self, keys: int, values: Values) -> None:
        """Preload the first ``keys`` keys, as named by ``traffic.key``, with their values."""

    @abstractmethod
    def generator(self, cell: Cell, connections: int) -> str:
        """Return the name of the load generator that is used for this cell."""

    async def first_acknowledged(self, names: Sequence[str], every_s: float) -> float:
        """Keep sending writes to these nodes, and return the ``time.monotonic()`` of the first acknowledgement.

        A new attempt starts at each node every ``every_s``, on a new connection, even if earlier ones are still
        waiting. So attempts that hang on a dead leader do not hide the moment when writes become possible again.
        """
        over = threading.Event()
        deadline = AwakeDeadline(SERVE_S)
        addresses = [*map(self.address, names)]
        attempts: list[Future[float]] = []

        def attempt(address: str) -> float:
            try:
                if over.is_set() or not self.acknowledges(address, ATTEMPT_S):
                    return math.inf
            except BaseException:
                over.set()
                raise
            acknowledged_s = time.monotonic()
            over.set()
            return acknowledged_s

        def begin_attempts() -> None:
            at_s = time.monotonic()
            while not over.wait(max(0.0, at_s - time.monotonic())):
                attempts.extend(pool.submit(attempt, address) for address in addresses)
                at_s = max(at_s + every_s, time.monotonic())

        with ThreadPoolExecutor(1 + len(names) * math.ceil(OPEN_S_MAX / every_s)) as pool:
            beginning = pool.submit(begin_attempts)
            try:
                while not await asyncio.to_thread(over.wait, CHECK_S):
                    await self.system.survey()
                    self._raise_if_dead(names)
                    if deadline.is_over:
                        logs = f"its logs are in {self.system.run_dir.path}"
                        raise Undecided(f"{self.name} acknowledged no write within {SERVE_S:g} s; {logs}")
            finally:
                over.set()
                beginning.result()
        return min(each.result() for each in attempts)

    async def pause_all(self) -> None:
        await self.system.pause(self.system.nodes)

    async def resume_all(self) -> Leader:
        """Resume all nodes, and wait until they follow a stable leader that acknowledges a write. Return that
        leader.
        """
        await self.system.resume(self.system.nodes)
        return await self.wait_settled()

    async def wait_settled(self, *, at_once: bool = False) -> Leader:
        """Wait until all nodes follow one leader and it acknowledges a write. Return that leader.

        Unless ``at_once`` is true, the leader must also have been unchanged for STEADY_S.
        """
        deadline_s = time.monotonic() + SETTLE_S
        since_s = 0.0
        last = None
        while time.monotonic() < deadline_s:
            leader = await self.leader()
            now_s = time.monotonic()
            if leader != last:
                last = leader
                since_s = now_s
            is_steady = at_once or now_s - since_s >= STEADY_S
            if leader and is_steady and await asyncio.to_thread(self.acknowledges, self.address(leader.name)):
                return leader
            self._raise_if_dead(self.system.nodes)
            await asyncio.sleep(POLL_S)
        logs = f"its logs are in {self.system.run_dir.path}"
        raise Undecided(f"{self.name} has had no steady leader for {SETTLE_S:g} s; {logs}")

    async def leader(self) -> Leader | None:
        """Return the leader if all other nodes follow it, and otherwise None.

        For a system that has no leaders, the first node is returned.
        """
        survey = await self.system.survey()
        is_whole = survey.is_leaderless and len(survey.statuses) == len(survey.members)
        name = survey.names[0] if is_whole else survey.claimant if survey.is_unanimous else ""
        return Leader(name, survey.statuses[name].term) if name else None

    def _raise_if_dead(self, names: Sequence[str]) -> None:
        for name in names:
            if (code := self.system.facts(name)["exit_code"]) is not None:
                raise NodeDied(name, code, self.system.run_dir.log_tail(name, LOG_LINES))

    def address(self, name: str) -> str:
        """Return the ``host:port`` at which the node serves clients."""
        return str(self.system.facts(name)["rest"])

    def pids(self) -> dict[str, int]:
        """Return each node's process id, as of the last ``wait_settled``."""
        return {name: int(self.system.facts(name)["pid"]) for name in self.system.nodes}

    def targets(self, cell: Cell, leader: Leader) -> list[str]:
        """Return the addresses of the nodes that ``cell.target`` selects."""
        others = [name for name in self.system.nodes if name != leader.name]
        names = {"leader": [leader.name], "follower": others[:1] or [leader.name], "spread": list(self.system.nodes)}
        return [self.address(name) for name in names[cell.target]]

    def configuration(self) -> Mapping[str, Any]:
        """Return the version, durability and command lines for the manifest, without this machine's paths."""
        home = str(self.system.run_dir.path)
        commands = {}
        for name, pid in self.pids().items():
            program, *words = psutil.Process(pid).cmdline()
            commands[name] = [Path(program).name, *(word.replace(home, "DIR") for word in words)]
        return {"version": self.version(), "durability": self.durability, "nodes": commands}


async def counted_at(
    addresses: Sequence[str],
    name: str,
    labels: Sequence[str],
    without: Sequence[str] = (),
    *,
    credentials: Credentials = ANONYMOUS,
) -> int | None:
    """Sum a counter over these nodes' ``/metrics``; None if a node lacks it. Raises HarnessError.

    ``labels`` and ``without`` select its series, as in ``fairness.counter``.
    """

    def read(address: str) -> int | None:
        try:
            page = exchange(address, "GET", "/metrics", timeout_s=METRICS_S, credentials=credentials).raw
        except Unanswered as error:
            raise Undecided(f"{address} did not return its metrics: {error}") from error
        return fairness.counter(page.decode(), name, labels, without)

    counts = await asyncio.gather(*(asyncio.to_thread(read, address) for address in addresses))
    return None if None in counts else sum(filter(None, counts))
