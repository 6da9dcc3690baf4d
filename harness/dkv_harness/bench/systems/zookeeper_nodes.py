"""``ZooKeeperNodes`` is ZooKeeper's contender. Its requests are made beforehand, so the servers set the pace."""

from __future__ import annotations

import socket
from collections.abc import Iterator, Sequence
from typing import ClassVar

from dkv_harness.bench.contenders import STATUS_S
from dkv_harness.bench.dialects import NONE
from dkv_harness.bench.generator_process import LoadResult
from dkv_harness.bench.http_contender import BATCH_BYTES_MAX
from dkv_harness.bench.measurements import Cell
from dkv_harness.bench.systems import zookeeper_load
from dkv_harness.bench.systems.adapted_nodes import AdaptedNodes
from dkv_harness.bench.systems.zookeeper_load import ZooKeeperDialect, creations
from dkv_harness.bench.traffic import Traffic, Values, key
from dkv_harness.cluster.startup import PROBE_KEY
from dkv_harness.errors import HarnessError
from dkv_harness.systems.zookeeper_wire import NODE_EXISTS, OK, Replies, close, connect, create

SESSION_MS = 10_000
FILL_SESSIONS = 16
FILL_S = 600.0
"""For one portion: a busy machine has taken a tenth of it."""
PORTION = 100_000
"""Keys that are loaded at once: a hundred bytes each, sent to the generator's process."""


class ZooKeeperNodes(AdaptedNodes):
    """See ``Contender``."""

    batch_max: ClassVar[int] = 100
    dialect = ZooKeeperDialect()
    _created = 0
    """So many of the keys are there."""

    def acknowledges(self, address: str, timeout_s: float = STATUS_S) -> bool:
        """A session, which is a transaction, and a write in it."""
        try:
            return _ask(address, create(PROBE_KEY, "serving"), timeout_s) in (OK, NODE_EXISTS)
        except (OSError, ValueError):
            return False

    def holds(self, address: str, key: str) -> bool:
        """By a session of this server."""
        try:
            return _ask(address, self.dialect.get(key, NONE).body, STATUS_S) == OK
        except (OSError, ValueError):
            return False

    def generator(self, cell: Cell) -> str:
        """The one of this package, because wrk does not speak ZooKeeper's protocol."""
        return zookeeper_load.NAME

    async def load(self, cell: Cell, traffic: Traffic, addresses: Sequence[str], duration_s: float) -> LoadResult:
        """A closed loop of sessions."""
        return await zookeeper_load.load(addresses, cell.connections, traffic, duration_s)

    async def fill(self, keys: int, values: Values) -> None:
        """Nodes must be created before they can be set: those that an earlier call made are there."""
        leader = await self.wait_settled()
        most = max(1, min(self.batch_max, BATCH_BYTES_MAX // (values.size_bytes + 1)))
        for start in range(0, keys, PORTION):
            pairs = [(name, values.of(name)) for name in map(key, range(start, min(start + PORTION, keys)))]
            there = max(0, self._created - start)
            requests = [self.dialect.batch(chunk) for chunk in _chunks(pairs[:there], most)]
            requests += [creations(chunk) for chunk in _chunks(pairs[there:], most)]
            load = Traffic(tuple(requests), tuple(range(len(requests))))
            counted = await zookeeper_load.load([self.address(leader.name)], FILL_SESSIONS, load, FILL_S, once=True)
            if counted.failed or sum(counted.latencies.values()) != len(requests):
                raise HarnessError(f"ZooKeeper refused {counted.failed} keys of {len(pairs)} that were loaded")
        self._created = max(self._created, keys)


def _chunks(pairs: Sequence[tuple[str, str]], most: int) -> Iterator[Sequence[tuple[str, str]]]:
    return (pairs[start : start + most] for start in range(0, len(pairs), most))


def _connection(address: str, timeout_s: float) -> socket.socket:
    host, _, port = address.rpartition(":")
    return socket.create_connection((host, int(port)), timeout=timeout_s)


def _ask(address: str, request: bytes, timeout_s: float) -> int:
    """One request in a session of its own → its error. Raises OSError, ValueError."""
    replies, told = Replies(), list[tuple[int, int]]()
    with _connection(address, timeout_s) as link:
        link.sendall(connect(SESSION_MS) + request + close())
        while len(told) < 2:
            part = link.recv(4_096)
            if not part:
                raise ConnectionResetError("the server closed the connection")
            told += replies.feed(part)
    return told[1][0]
