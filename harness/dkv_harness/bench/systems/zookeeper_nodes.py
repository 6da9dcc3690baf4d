"""ZooKeeper as a system under test. Its requests are encoded in advance, so the client does not limit throughput."""

import asyncio
import socket
from collections.abc import Iterable, Sequence
from typing import ClassVar

from dkv_harness.bench.contenders import METRICS_S, STATUS_S
from dkv_harness.bench.systems.adapted_nodes import AdaptedNodes, chunks
from dkv_harness.bench.traffic import Values
from dkv_harness.bench.wires.zookeeper import ZooKeeperDialect, ZooKeeperWire, creations
from dkv_harness.cluster.startup import PROBE_KEY
from dkv_harness.errors import Undecided
from dkv_harness.generators.dialects import NONE, Pairs, Request
from dkv_harness.systems.zookeeper_wire import NODE_EXISTS, OK, Replies, close, connect, create

SESSION_MS = 10_000


class ZooKeeperNodes(AdaptedNodes):
    """A ZooKeeper ensemble, put under load over its own protocol."""

    batch_max: ClassVar[int] = 100
    dialect = ZooKeeperDialect()
    wire = ZooKeeperWire
    connection_counts = (1, 4, 16, 64)
    _created = 0
    """The number of keys whose znodes ``fill`` has created."""

    def acknowledges(self, address: str, timeout_s: float = STATUS_S) -> bool:
        """Open a session, which is itself a transaction, and return whether a write in it is acknowledged."""
        try:
            return _ask(address, create(PROBE_KEY, "serving"), timeout_s) in (OK, NODE_EXISTS)
        except OSError, ValueError:
            return False

    def holds(self, address: str, key: str) -> bool:
        """Return whether this server has the key, by reading it in a new session with that server."""
        try:
            return _ask(address, self.dialect.get(key, NONE).body, STATUS_S) == OK
        except OSError, ValueError:
            return False

    async def served(self, addresses: Sequence[str]) -> int:
        """Return the number of packets that these servers have sent to clients."""
        return sum(await asyncio.gather(*(asyncio.to_thread(_sent, address) for address in addresses)))

    async def fill(self, keys: int, values: Values) -> None:
        await super().fill(keys, values)
        self._created = max(self._created, keys)

    def _fill_requests(self, first: int, pairs: Pairs, most: int) -> Iterable[Request]:
        """Build the preloading requests: sets for the znodes that an earlier ``fill`` created, creates for the rest."""
        there = max(0, self._created - first)
        return [*super()._fill_requests(first, pairs[:there], most), *map(creations, chunks(pairs[there:], most))]


def _sent(address: str) -> int:
    try:
        with _connection(address, METRICS_S) as link, link.makefile("rb") as reply:
            link.sendall(b"srvr")
            return int(reply.read().partition(b"\nSent: ")[2].partition(b"\n")[0])
    except (OSError, ValueError) as error:
        raise Undecided(f"ZooKeeper at {address} did not report how many packets it has sent: {error}") from error


def _connection(address: str, timeout_s: float) -> socket.socket:
    host, _, port = address.rpartition(":")
    return socket.create_connection((host, int(port)), timeout=timeout_s)


def _ask(address: str, request: bytes, timeout_s: float) -> int:
    """Send one request in a new session, and return ZooKeeper's error code. Raises OSError and ValueError."""
    replies = Replies()
    answers = list[tuple[int, int]]()
    with _connection(address, timeout_s) as link:
        link.sendall(connect(SESSION_MS) + request + close())
        while len(answers) < 2:
            part = link.recv(4_096)
            if not part:
                raise ConnectionResetError("the server closed the connection")
            answers += replies.feed(part)
    return answers[1][0]
