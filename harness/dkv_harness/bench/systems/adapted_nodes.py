"""``AdaptedNodes`` is a benchmarked cluster (``Contender``) of any system for which the testbed has an adapter.

By default the load is sent through the adapter's connections. A subclass gets a faster load generator by setting
``wire``, or by also inheriting from ``HttpContender``.
"""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, ClassVar

from dkv_harness.bench import closed_loop, matrix
from dkv_harness.bench.contenders import POLL_S, STATUS_S, Contender, Unmeasurable
from dkv_harness.bench.generator_process import LoadResult
from dkv_harness.bench.hosts import LOOPBACK, Hosts
from dkv_harness.bench.http_contender import BATCH_BYTES_MAX
from dkv_harness.bench.systems import adapted_load
from dkv_harness.bench.traffic import Traffic, Values, key
from dkv_harness.bench.wires.wire import Wire
from dkv_harness.cluster.access.exchange import Credentials
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.errors import HarnessError
from dkv_harness.generators.dialects import LINEARIZABLE, NONE, Dialect, Pairs, Request
from dkv_harness.results.measurements import Cell, Loop
from dkv_harness.systems.adapter import Adapter, Connection, Node
from dkv_harness.systems.clients.adapted_client import answer_of
from dkv_harness.systems.supervised.adapted import PROBE_KEY, AdaptedSystem

FILL_CONNECTIONS = 32
PORTION = 100_000
"""The number of keys that one generator process preloads."""
FILL_S = 600.0
"""The timeout for preloading PORTION keys. It is ten times the time that this has taken on a busy machine."""


class AdaptedNodes(Contender):
    system: AdaptedSystem
    batch_max: ClassVar[int] = 1
    dialect: Dialect = adapted_load.AdapterDialect()
    wire: ClassVar[type[Wire[Any]] | None] = None
    """The class in ``wires`` that implements this system's client protocol, or None.

    If it is set, the load comes from the fast generator ``closed_loop``, and not through the adapter.
    """

    def __init__(
        self,
        name: str,
        adapter: Adapter,
        path: Path,
        count: int,
        port_offset: int = 0,
        hosts: Hosts = LOOPBACK,
        *,
        tls: bool = False,
    ) -> None:
        self.name = name
        self.durability = adapter.durability
        self._adapter = adapter
        spec = ClusterSpec(system=name, nodes=count, port_offset=port_offset, entry=hosts.entry, tls=tls)
        self.system = AdaptedSystem(adapter, RunDir(path), spec, kernel=hosts.kernel)
        if tls:
            self.credentials = Credentials(self.system.run_dir.authority)

    async def start(self) -> None:
        async def stopwatch(launched_s: float) -> None:
            self.first_write_s = await self.first_acknowledged(self.system.nodes, POLL_S) - launched_s

        await self.system.start(stopwatch)

    def version(self) -> str:
        return self._adapter.version()

    def peer_ports(self) -> frozenset[int]:
        return frozenset(port for node in self.system.layout for port in (node.peer_port, node.spare_port))

    def acknowledges(self, address: str, timeout_s: float = STATUS_S) -> bool:
        return self._once(address, lambda connection: connection.write(PROBE_KEY, "serving"), timeout_s) is not None

    def holds(self, address: str, key: str) -> bool:
        """Return whether the node has the key. This uses a normal read, because an adapter offers no stale read."""
        version = self._once(address, lambda connection: connection.read(key), STATUS_S)
        return version is not None and version.value is not None

    def generator(self, cell: Cell, connections: int) -> str:
        return closed_loop.NAME if self.wire else adapted_load.NAME

    async def load(
        self, cell: Cell, traffic: Traffic, addresses: Sequence[str], duration_s: float, connections: int
    ) -> LoadResult:
        level = LINEARIZABLE if self._adapter.linearizable_reads else NONE
        if cell.loop is Loop.OPEN:
            raise Unmeasurable(f"{self.name} supports only closed-loop load")
        if self.wire is None and matrix.kind(cell.operation) != "set" and cell.level != level:
            raise Unmeasurable(f"{self.name} supports only the read level {level}")
        return await self._load(addresses, cell.connections, connections, traffic, duration_s)

    async def fill(self, keys: int, values: Values) -> None:
        address = self.address((await self.wait_settled()).name)
        for first in range(0, keys, PORTION):
            pairs = [(name, values.of(name)) for name in map(key, range(first, min(first + PORTION, keys)))]
            most = max(1, min(self.batch_max, BATCH_BYTES_MAX // (values.size_bytes + 1)))
            requests = tuple(self._fill_requests(first, pairs, most))
            traffic = Traffic(requests, tuple(range(len(requests))))
            counted = await self._load([address], FILL_CONNECTIONS, FILL_CONNECTIONS, traffic, FILL_S, once=True)
            if (taken := sum(counted.latencies.values())) != len(requests):
                raise HarnessError(
                    f"{self.name} acknowledged only {taken} of {len(requests)} requests that write the initial keys"
                )

    def _fill_requests(self, first: int, pairs: Pairs, most: int) -> Iterable[Request]:
        """Build the requests that store ``pairs``, at most ``most`` in each. ``first`` is the first key's number."""
        if self.batch_max == 1:
            return itertools.starmap(self.dialect.set, pairs)
        return map(self.dialect.batch, chunks(pairs, most))

    async def _load(
        self,
        addresses: Sequence[str],
        in_flight: int,
        connections: int,
        traffic: Traffic,
        duration_s: float,
        *,
        once: bool = False,
    ) -> LoadResult:
        if self.wire is not None:
            return await closed_loop.load(
                self.wire, addresses, in_flight, connections, traffic, duration_s, once=once, ca=self.credentials.ca
            )
        assert in_flight == connections, "an adapter needs one connection for each operation in flight"
        targets = [self._node_at(addresses[number % len(addresses)]) for number in range(connections)]
        return await adapted_load.load(self.name, self.system.layout, targets, traffic, duration_s, once=once)

    def _node_at(self, address: str) -> Node:
        return next(node for node in self.system.layout if node.address == address)

    def _once[T](self, address: str, act: Callable[[Connection], Awaitable[T]], timeout_s: float) -> T | None:
        """Run ``act`` on a new connection; return its result, or None on failure. Blocks, so call it in a thread."""

        async def attempt() -> T:
            with closing(await self._adapter.connect(self._node_at(address), self.system.layout)) as connection:
                return await act(connection)

        return asyncio.run(answer_of(attempt(), timeout_s))


def chunks(pairs: Pairs, most: int) -> Iterator[Pairs]:
    """Split the pairs, in order, into chunks of ``most``."""
    return (pairs[start : start + most] for start in range(0, len(pairs), most))
