"""A closed-loop load generator that sends each request to the leader of the Raft group that owns its key.

The ``sharding`` benchmark and floods (background load) use it. It follows redirects, as every HTTP client does, and
retries nothing else: any other status than 200 is a failure. All clients draw from one sequence of keys, so a slow node
gets its full share of requests and holds up the others, as in real use.
"""

import asyncio
import ssl
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import cycle

from dkv.client.kernel.choice import HOPS_MAX
from dkv.client.requests.protocol import Reply, parse_refusal
from dkv.slots import SLOTS
from dkv_harness.generators.dialects import NONE, DkvDialect
from dkv_harness.generators.link import CONNECT_S, DIALLING_MAX, LAST_ANSWERS_S, Link, OnReply, connect

GREETING = DkvDialect().get("k0000000", NONE).encoded("dkv")

Work = Sequence[tuple[int, bytes]]
"""The requests that a load generator sends, as (slot, encoded request) pairs.

The slot is the hash class of the request's key, and determines which node gets the request.
"""


@dataclass(slots=True)
class Counts:
    """The results of the requests that ended within some period.

    ``longest_s`` is the highest latency for each slot (hash class of keys). ``answered_by`` counts the replies by node
    address. ``failures`` counts the failed requests by error code.
    """

    latencies_s: list[float] = field(default_factory=list)
    longest_s: list[float] = field(default_factory=lambda: [0.0] * SLOTS)
    answered_by: Counter[str] = field(default_factory=Counter)
    failures: Counter[str] = field(default_factory=Counter)


class RoutedLoad:
    """A closed-loop load generator that sends each request in ``work`` to the leader responsible for its key.

    Keys are hashed to slots, and ``leaders`` has the leader's address for each slot. The caller may replace ``leaders``
    and ``counts`` at any time.
    """

    def __init__(self, work: Work, leaders: list[str], tls: ssl.SSLContext | None = None) -> None:
        self.leaders = leaders
        self.tls = tls
        self.counts = Counts()
        self.replies = 0
        """The number of replies with status 200, since the first connection."""
        self._work: Iterator[tuple[int, bytes]] = cycle(work)
        self._idle: defaultdict[str, list[Connection]] = defaultdict(list)
        self._connections: set[Connection] = set()
        self._clients = 0
        self._ended = asyncio.Event()

    async def start(self, clients: int) -> None:
        """Open a connection from each of the ``clients`` clients to each leader, then start the load. Raises
        TimeoutError.

        Connecting is not measured. The load begins only after every connection has received one reply. Otherwise a node
        with a small CPU quota would still be spending that quota on accepting connections during the measurement.
        """
        async with asyncio.timeout(CONNECT_S):
            for node in set(self.leaders):
                for first in range(0, clients, DIALLING_MAX):
                    dialled = [Connection(self, node, b"") for _ in range(min(DIALLING_MAX, clients - first))]
                    self._connections.update(dialled)
                    await asyncio.gather(*(connection.greet() for connection in dialled))
        self._begin(clients)

    def _begin(self, clients: int) -> None:
        self._clients = clients
        for _ in range(clients):
            self._next()

    async def stop(self) -> None:
        """Wait for the last replies, and close all connections. Idempotent."""
        self._work = iter(())
        try:
            if self._clients:
                await asyncio.wait_for(self._ended.wait(), LAST_ANSWERS_S)
        except TimeoutError:
            self.counts.failures["TIMEOUT"] += self._clients
        finally:
            self._clients = 0
            while self._connections:
                self._connections.pop().close()

    def _next(self) -> None:
        if (drawn := next(self._work, None)) is not None:
            self._send(*drawn, time.perf_counter(), 0)
            return
        self._clients -= 1
        if not self._clients:
            self._ended.set()

    def _send(self, slot: int, request: bytes, began_s: float, hops: int) -> None:
        node = self.leaders[slot]
        if idle := self._idle[node]:
            connection = idle.pop()
            connection.link.send(request)
        else:
            connection = Connection(self, node, request)
            self._connections.add(connection)
        connection.awaited = slot, request, began_s, hops

    def on_reply(self, connection: Connection, status: int, body: bytes) -> None:
        """Count a reply and send the client's next request. Status 0 means that the connection failed or was lost."""
        awaited, connection.awaited = connection.awaited, None
        idle = self._idle[connection.node]
        counts = self.counts
        self.replies += status == 200
        if status and connection.link.keeps_alive:
            idle.append(connection)
        elif status:
            connection.link.close()
        else:
            self._connections.discard(connection)
            if connection in idle:
                idle.remove(connection)
        if awaited is None:
            connection.greeted.set()
            return
        slot, request, began_s, hops = awaited
        if self._is_success(status, body):
            took_s = time.perf_counter() - began_s
            counts.latencies_s.append(took_s)
            counts.answered_by[connection.node] += 1
            if took_s > counts.longest_s[slot]:
                counts.longest_s[slot] = took_s
            self._next()
        elif status == 307 and hops < HOPS_MAX and (leader := parse_refusal(Reply(status, {}, body)).error.leader):
            self.leaders[slot] = leader.rest
            self._send(slot, request, began_s, hops + 1)
        else:
            self._on_failure(connection, status, body)

    def _is_success(self, status: int, body: bytes) -> bool:
        return status == 200

    def _on_failure(self, connection: Connection, status: int, body: bytes) -> None:
        self.counts.failures[parse_refusal(Reply(status, {}, body)).error.code if status else "UNREACHABLE"] += 1
        self._next()


class Connection:
    """A client connection that has at most one request in flight.

    ``awaited`` is set while a reply is expected. A caller may set it and ``request`` before the connection is
    established. The request is then sent as soon as it is.
    """

    link: Link

    def __init__(self, generator: RoutedLoad, node: str, request: bytes) -> None:
        self.node = node
        self._tls = generator.tls
        self.was_open = False
        self.awaited: tuple[int, bytes, float, int] | None = None
        self.greeted = asyncio.Event()
        self.dialling = asyncio.create_task(self._dial(partial(generator.on_reply, self), request))

    async def greet(self) -> None:
        """Send GREETING, and wait until it gets any reply or the connection is lost."""
        await self.dialling
        if not self.greeted.is_set():
            self.link.send(GREETING)
            await self.greeted.wait()

    async def _dial(self, on_reply: OnReply, request: bytes) -> None:
        try:
            self.link = await connect(self.node, on_reply, keep_bodies=True, tls=self._tls)
            self.was_open = True
        except OSError:
            on_reply(0, b"")
        if self.awaited is not None:
            self.link.send(request)

    def close(self) -> None:
        self.awaited = None
        if not self.dialling.cancel():
            self.link.close()
