"""``AdaptedNodes`` is the contender for any system that has an adapter.

Its load goes through the adapter's connections, unless a subclass (see ``lineup``) has a faster generator.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import ClassVar, TypeVar

from dkv_harness.bench import matrix
from dkv_harness.bench.contenders import POLL_S, STATUS_S, Contender, Unmeasurable
from dkv_harness.bench.dialects import LINEARIZABLE, NONE, Dialect
from dkv_harness.bench.generator_process import LoadResult
from dkv_harness.bench.measurements import Cell, Loop
from dkv_harness.bench.systems import adapted_load
from dkv_harness.bench.traffic import Traffic, Values, key
from dkv_harness.cluster.rundir import RunDir
from dkv_harness.errors import HarnessError
from dkv_harness.history.records import NodeSample
from dkv_harness.systems.adapted import PROBE_KEY, AdaptedSystem
from dkv_harness.systems.adapted_client import answer_of
from dkv_harness.systems.adapter import Adapter, Connection, Node, Role

T = TypeVar("T")

FILL_CONNECTIONS = 32
FILL_S = 1800.0
"""A million keys at 600 writes a second."""


class AdaptedNodes(Contender):
    system: AdaptedSystem
    batch_max: ClassVar[int] = 1
    dialect: Dialect = adapted_load.AdapterDialect()

    def __init__(self, name: str, adapter: Adapter, path: Path, count: int, port_offset: int = 0) -> None:
        self.name, self.durability, self._adapter = name, adapter.durability, adapter
        self.system = AdaptedSystem(name, adapter, RunDir(path), count, port_offset=port_offset)

    async def start(self) -> None:
        async def stopwatch(launched_s: float) -> None:
            self.first_write_s = await self.first_acknowledged(self.system.nodes, POLL_S) - launched_s

        await self.system.start(stopwatch)

    def version(self) -> str:
        return self._adapter.version()

    def peer_ports(self) -> frozenset[int]:
        return frozenset(port for node in self.system.layout for port in (node.peer_port, node.spare_port))

    def role(self, sample: NodeSample) -> str:
        """In a system without a leader, the first node takes the leader's part."""
        if sample.role == Role.MEMBER:
            return Role.LEADER if sample.node == self.system.nodes[0] else Role.FOLLOWER
        return sample.role

    def acknowledges(self, address: str, timeout_s: float = STATUS_S) -> bool:
        return self._once(address, lambda connection: connection.write(PROBE_KEY, "serving"), timeout_s) is not None

    def holds(self, address: str, key: str) -> bool:
        """By the one kind of read that an adapter has."""
        version = self._once(address, lambda connection: connection.read(key), STATUS_S)
        return version is not None and version.value is not None

    def generator(self, cell: Cell) -> str:
        return adapted_load.NAME

    async def load(self, cell: Cell, traffic: Traffic, addresses: Sequence[str], duration_s: float) -> LoadResult:
        level = LINEARIZABLE if self._adapter.linearizable_reads else NONE
        if cell.loop is Loop.OPEN:
            raise Unmeasurable(f"{self.name} is loaded through its adapter, which is done in closed loops only")
        if matrix.kind(cell.operation) != "set" and cell.level != level:
            raise Unmeasurable(f"the reads of {self.name} have the level {level}")
        return await self._load(addresses, cell.connections, traffic, duration_s)

    async def fill(self, keys: int, values: Values) -> None:
        address = self.address((await self.wait_settled()).name)
        requests = tuple(self.dialect.set(name, values.of(name)) for name in map(key, range(keys)))
        traffic = Traffic(requests, tuple(range(keys)))
        counted = await self._load([address], FILL_CONNECTIONS, traffic, FILL_S, once=True)
        if counted.completed != keys:
            raise HarnessError(f"{self.name} acknowledged only {counted.completed} of {keys} keys that were loaded")

    async def _load(
        self, addresses: Sequence[str], connections: int, traffic: Traffic, duration_s: float, *, once: bool = False
    ) -> LoadResult:
        targets = [self._node_at(addresses[number % len(addresses)]) for number in range(connections)]
        return await adapted_load.load(self.name, self.system.layout, targets, traffic, duration_s, once=once)

    def _node_at(self, address: str) -> Node:
        return next(node for node in self.system.layout if node.address == address)

    def _once(self, address: str, act: Callable[[Connection], Awaitable[T]], timeout_s: float) -> T | None:
        """One attempt on a connection of its own. It blocks, and so is called in a thread."""

        async def attempt() -> T:
            with closing(await self._adapter.connect(self._node_at(address), self.system.layout)) as connection:
                return await act(connection)

        return asyncio.run(answer_of(attempt(), timeout_s))
