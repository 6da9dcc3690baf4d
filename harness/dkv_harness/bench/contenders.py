"""A contender is a ``System`` that a benchmark measures: it adds load and a stopwatch to the system's processes.

``Runner`` starts the contenders of a comparison at once, and stops all but one by SIGSTOP, because idle clusters would
take processor time from the one that is measured (three nodes at rest: dkv 0.06 cores, etcd 0.04, PySyncObj 0.02,
ZooKeeper 0.01; more after a load). A cluster that is resumed may elect anew, so ``resume_all`` waits until it is
settled. Invariant: no node is polled while it is loaded.
"""

from __future__ import annotations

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
from dkv_harness.bench.dialects import Dialect
from dkv_harness.bench.generator_process import LoadResult
from dkv_harness.bench.traffic import Traffic, Values
from dkv_harness.cluster.awake_clock import AwakeDeadline
from dkv_harness.cluster.exchange import Unanswered, exchange
from dkv_harness.errors import NodeDied, Refused, Undecided
from dkv_harness.history.records import NodeSample
from dkv_harness.measures.measurements import Cell
from dkv_harness.systems.adapted import AdaptedSystem
from dkv_harness.systems.dkv import DkvSystem

SERVE_S = 60.0
"""The timeout for the first write of a new cluster, or after a leader's death."""
CHECK_S = 5.0
"""The interval of checks for dead nodes during a timing. It exceeds a usual failover, so none disturbs one."""
SETTLE_S = 30.0
"""The timeout for a leader that all nodes follow, after nodes were resumed or restarted."""
STEADY_S = 0.3
"""A cluster is settled when its leader has not changed for so long: a few heartbeats of every system."""
POLL_S = 0.02
ATTEMPT_S = 0.25
"""The timeout of one of the stopwatch's attempts to write."""
OPEN_S_MAX = 4 * ATTEMPT_S
"""The stopwatch may start threads for attempts that are open so long: some wait ATTEMPT_S for each of their steps."""
STATUS_S = 1.0
"""The timeout of a single request outside the load. A running node answers within milliseconds."""
LOG_LINES = 20
METRICS_S = 10.0
ONE_EACH = sys.maxsize
"""The number of connections that stands for one connection per request in flight."""


class Unmeasurable(Refused):
    """The contender refuses the operations of this load. It still runs, and other loads can be measured."""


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
    """What an acknowledged write survives."""
    dialect: Dialect
    batch_max: ClassVar[int]
    """Most sets in one request, where many keys are loaded."""
    connection_counts: ClassVar[Sequence[int]] = (ONE_EACH,)
    """The numbers of connections to a node among which its best is looked for."""
    first_write_s: float
    """The time from the start of the nodes to the first acknowledged write. ``start`` sets it."""

    @abstractmethod
    async def start(self) -> None:
        """Start the system, and time its first write."""

    @abstractmethod
    def version(self) -> str:
        """The program's name and version."""

    @abstractmethod
    def peer_ports(self) -> frozenset[int]:
        """The ports on which the nodes talk to each other."""

    @abstractmethod
    def role(self, sample: NodeSample) -> str:
        """``leader`` or ``follower``; anything else for a node that does neither."""

    @abstractmethod
    def acknowledges(self, address: str, timeout_s: float = STATUS_S) -> bool:
        """Whether a write that is sent to this node is acknowledged. Blocks for so long at most."""

    @abstractmethod
    def holds(self, address: str, key: str) -> bool:
        """Whether the node has the key in its own state, by a read of level none. Blocks for STATUS_S at most."""

    @abstractmethod
    async def load(
        self, cell: Cell, traffic: Traffic, addresses: Sequence[str], duration_s: float, connections: int
    ) -> LoadResult:
        """Send the cell's load to these nodes, on so many connections in all."""

    async def served(self, addresses: Sequence[str]) -> int | None:
        """The replies that these nodes have given so far by their own count; None if the system has no counter."""
        return None

    @abstractmethod
    async def fill(self, keys: int, values: Values) -> None:
        """Give the first ``keys`` keys (``traffic.key``) their values."""

    @abstractmethod
    def generator(self, cell: Cell, connections: int) -> str:
        """The name of the generator that makes this cell's load."""

    async def first_acknowledged(self, names: Sequence[str], every_s: float) -> float:
        """The ``time.monotonic()`` at which one of these nodes first acknowledged a write that began from now on.

        Each node is tried ``every_s`` on a new connection, however many attempts are still open. So attempts that wait
        for a dead leader do not hide the moment when another one would be answered.
        """
        over, deadline, addresses = threading.Event(), AwakeDeadline(SERVE_S), [*map(self.address, names)]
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
                    await self.system.observe()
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
        """Resume all nodes, and wait until the cluster is settled."""
        await self.system.resume(self.system.nodes)
        return await self.wait_settled()

    async def wait_settled(self, *, at_once: bool = False) -> Leader:
        """Wait until one leader is followed by all nodes and has acknowledged a write: for STEADY_S, or ``at_once``."""
        deadline_s, since_s, last = time.monotonic() + SETTLE_S, 0.0, None
        while time.monotonic() < deadline_s:
            leader, now_s = await self.leader(), time.monotonic()
            if leader != last:
                last, since_s = leader, now_s
            is_steady = at_once or now_s - since_s >= STEADY_S
            if leader and is_steady and await asyncio.to_thread(self.acknowledges, self.address(leader.name)):
                return leader
            self._raise_if_dead(self.system.nodes)
            await asyncio.sleep(POLL_S)
        logs = f"its logs are in {self.system.run_dir.path}"
        raise Undecided(f"{self.name} has had no steady leader for {SETTLE_S:g} s; {logs}")

    async def leader(self) -> Leader | None:
        """The one node that leads now, if all others follow."""
        others = [sample for sample in await self.system.observe() if self.role(sample) != "follower"]
        return Leader(others[0].node, others[0].term) if [*map(self.role, others)] == ["leader"] else None

    def _raise_if_dead(self, names: Sequence[str]) -> None:
        for name in names:
            if (code := self.system.facts(name)["exit_code"]) is not None:
                raise NodeDied(name, code, self.system.run_dir.log_tail(name, LOG_LINES))

    def address(self, name: str) -> str:
        """``host:port`` where the node serves clients."""
        return str(self.system.facts(name)["rest"])

    def pids(self) -> dict[str, int]:
        """Each node's process id, as of the last ``wait_settled``."""
        return {name: int(self.system.facts(name)["pid"]) for name in self.system.nodes}

    def targets(self, cell: Cell, leader: Leader) -> list[str]:
        """The addresses that the cell's load goes to."""
        others = [name for name in self.system.nodes if name != leader.name]
        names = {"leader": [leader.name], "follower": others[:1] or [leader.name], "spread": list(self.system.nodes)}
        return [self.address(name) for name in names[cell.target]]

    def configuration(self) -> Mapping[str, Any]:
        """Return the version, durability and command lines for the manifest, without this machine's paths."""
        home, commands = str(self.system.run_dir.path), {}
        for name, pid in self.pids().items():
            program, *words = psutil.Process(pid).cmdline()
            commands[name] = [Path(program).name, *(word.replace(home, "DIR") for word in words)]
        return {"version": self.version(), "durability": self.durability, "nodes": commands}


async def counted_at(
    addresses: Sequence[str], name: str, labels: Sequence[str], without: Sequence[str] = ()
) -> int | None:
    """See ``fairness.counter``; the sum over these nodes' ``/metrics``. Raises HarnessError."""

    def read(address: str) -> int | None:
        try:
            page = exchange(address, "GET", "/metrics", timeout_s=METRICS_S).raw
        except Unanswered as error:
            raise Undecided(f"{address} did not tell its metrics: {error}") from error
        return fairness.counter(page.decode(), name, labels, without)

    counts = await asyncio.gather(*(asyncio.to_thread(read, address) for address in addresses))
    return None if None in counts else sum(filter(None, counts))
