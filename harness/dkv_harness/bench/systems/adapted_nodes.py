"""Any adapter as a contender. Its load goes through the adapter's connections unless a subclass has a faster way."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import ClassVar, TypeVar

from dkv_harness.bench import matrix
from dkv_harness.bench.contenders import STATUS_S, Contender, Standing, Unmeasurable
from dkv_harness.bench.dialects import LINEARIZABLE, NONE, Dialect
from dkv_harness.bench.generator_process import Counted
from dkv_harness.bench.measurements import Cell, Loop
from dkv_harness.bench.systems import adapted_load
from dkv_harness.bench.traffic import Traffic, Values, key
from dkv_harness.errors import HarnessError
from dkv_harness.systems.adapted import PROBE_KEY, lay_out
from dkv_harness.systems.adapted_client import answer_of, status_of
from dkv_harness.systems.adapter import Adapter, Connection, Node, Role

T = TypeVar("T")

FILL_CONNECTIONS = 32
FILL_S = 1800.0
"""A million keys at 600 writes a second."""


class AdaptedNodes(Contender):
    """See ``Contender``. Where nobody leads, the first node takes the leader's part."""

    batch_max: ClassVar[int] = 1
    dialect: Dialect = adapted_load.AdapterDialect()

    def __init__(self, name: str, adapter: Adapter, path: Path, count: int, port_offset: int = 0) -> None:
        super().__init__(path, count, adapter.crash, port_offset)
        self.name, self._adapter = name, adapter
        self._layout: tuple[Node, ...] = ()
        self.durability = adapter.durability

    async def start(self) -> None:
        """From nothing to a write that was acknowledged through every node. Raises HarnessError."""
        self._fresh()
        self._layout, members, held = lay_out(self.name, self._adapter, self.run_dir, self.count, self._port_offset)
        self._began = time.monotonic()
        self._launch(members, held)
        await self._serving(self._wait_serving)

    def version(self) -> str:
        return self._adapter.version()

    def peer_ports(self) -> frozenset[int]:
        return frozenset(port for node in self._layout for port in (node.peer_port, node.spare_port))

    def standing(self, address: str) -> Standing | None:
        node = self._node_at(address)
        status = asyncio.run(status_of(self._adapter, node, self._layout))
        if status is None or status.role == Role.CANDIDATE:
            return None
        return Standing(status.role == Role.LEADER or (status.role == Role.MEMBER and node.number == 1), status.term)

    def acknowledges(self, address: str, timeout_s: float = STATUS_S) -> bool:
        return self._once(address, lambda connection: connection.write(PROBE_KEY, "serving"), timeout_s) is not None

    def holds(self, address: str, key: str) -> bool:
        """By the one kind of read that an adapter has."""
        version = self._once(address, lambda connection: connection.read(key), STATUS_S)
        return version is not None and version.value is not None

    def generator(self, cell: Cell) -> str:
        return adapted_load.NAME

    async def load(self, cell: Cell, traffic: Traffic, addresses: Sequence[str], duration_s: float) -> Counted:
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
    ) -> Counted:
        targets = [self._node_at(addresses[number % len(addresses)]) for number in range(connections)]
        return await adapted_load.load(self.name, self._layout, targets, traffic, duration_s, once=once)

    def _node_at(self, address: str) -> Node:
        return next(node for node in self._layout if node.address == address)

    def _once(self, address: str, act: Callable[[Connection], Awaitable[T]], timeout_s: float) -> T | None:
        """One attempt on a connection of its own. It blocks, and so is called in a thread."""

        async def attempt() -> T:
            with closing(await self._adapter.connect(self._node_at(address), self._layout)) as connection:
                return await act(connection)

        return asyncio.run(answer_of(attempt(), timeout_s))
