"""Kept-alive HTTP connections to nodes, in one event loop.

The laws are those of ``pool_sync``. A general HTTP client would send some requests again by itself, does not tell
whether one has left, and takes several times as long for a request as the node does.
"""

from __future__ import annotations

import asyncio
import ssl
from collections import defaultdict, deque
from contextlib import suppress
from typing import Final

from aiohappyeyeballs import SocketFactoryType, start_connection

from dkv.client import lookups
from dkv.client.connection_aio import Connection
from dkv.client.http1 import Target, encoded
from dkv.client.protocol import Reply
from dkv.client.steps import CONNECT_TIMEOUT_S, Failed, Failure, Send
from dkv.errors import Misdirected
from dkv.protocol import pipelining
from dkv.runtime.certificates import explain

CONNECTIONS_MAX = 1024
"""In use, to all nodes together; a task that waits for one in vain counts as ``NOT_SENT``."""

IDLE_S_MAX = 15.0
"""A connection that has rested longer is not used again: a node or a proxy may be closing it at that very moment."""

NEXT_ADDRESS_S = 0.25
"""Before a name's next address is tried as well (RFC 8305)."""

UNSHARED_CALLS_MAX = 4
"""To one node at once. So few gain nothing by sharing a connection."""

SHARED_BODY_BYTES_MAX: Final = 16 * 1024
"""A larger request would hold others up while it is sent."""

ANNOUNCEMENT_S = 0.1
"""How long calls wait for a node's first reply, which says whether they can share a connection, before each dials."""

UNSHARED_S = 0.5
"""After a node has sent a request back. It relays or redirects this group's keys, or they move or are locked, and the
next requests are likely to fare the same."""

_ANNOUNCED: Final = pipelining.HEADER.lower()
_HOP: Final = f"Connection: keep-alive\r\n{pipelining.HEADER}: "
_QUESTION: Final = f"{_HOP}{pipelining.QUESTION}\r\n"


def _shared_by(group: int) -> str:
    return f"{_HOP}{pipelining.shared_by(group)}\r\n"


def _reason(error: Exception) -> str:
    return "timed out" if isinstance(error, TimeoutError) else explain(error)


async def _wait(event: asyncio.Event, timeout_s: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()


class _Node:
    """What the pool has and knows of one node. ``in_flight_max``: what the node has announced, 0 for nothing.
    ``heard``: an exchange with it has ended, so that is known."""

    def __init__(self) -> None:
        self.idle: deque[Connection] = deque()
        self.shared: dict[tuple[int, str], Connection] = {}
        self.unshared_until: dict[tuple[int, str], float] = {}
        self.calls = self.in_flight_max = 0
        self.heard = asyncio.Event()


class Pool:
    """Connections by node, shared by tasks. A call has one to itself, which is out of the pool meanwhile, unless many
    calls wait for the same queue of the same group at a node that serves pipelines (``dkv.protocol.pipelining``)."""

    def __init__(self, tls: ssl.SSLContext | None, make_socket: SocketFactoryType) -> None:
        self._tls, self._make_socket, self._loop = tls, make_socket, asyncio.get_running_loop()
        self._nodes: defaultdict[str, _Node] = defaultdict(_Node)
        self._busy: set[Connection] = set()
        self._shared: dict[Connection, asyncio.Task[None]] = {}
        """Each with the task that dials it."""
        self._places = asyncio.Semaphore(CONNECTIONS_MAX)
        self.is_closed = False

    async def exchange(self, send: Send) -> Reply | Failed:
        """Perform one step of an operation."""
        node, deadline = self._nodes[send.node], self._loop.time() + send.timeout_s
        node.calls += 1
        try:
            if node.calls > UNSHARED_CALLS_MAX and send.group and len(send.request.body) <= SHARED_BODY_BYTES_MAX:
                if not node.heard.is_set():
                    await _wait(node.heard, min(ANNOUNCEMENT_S, send.timeout_s / 4))
                shared = self._shared_connection(node, send)
                if shared is not None:
                    data = encoded(shared.target, send.request, _shared_by(send.group))
                    outcome = await shared.exchange(data, deadline)
                    if self._is_final(outcome, node, send, shared):
                        return outcome
            return await self._exchange_alone(node, send, deadline)
        finally:
            node.calls -= 1

    def _shared_connection(self, node: _Node, send: Send) -> Connection | None:
        queue, now = (send.group, send.queue), self._loop.time()
        if not node.in_flight_max or self.is_closed or now < node.unshared_until.get(queue, now):
            return None
        connection = node.shared.get(queue)
        if connection is not None and connection.is_idle and connection.idle_since_s < now - IDLE_S_MAX:
            connection.close()
        if connection is None or not connection.is_open:
            connection = node.shared[queue] = Connection(self._target(send.node), node.in_flight_max)
            self._shared = {each: task for each, task in self._shared.items() if not (each.is_closed and task.done())}
            self._shared[connection] = self._loop.create_task(self._dial_shared(connection))
        return connection

    def _is_final(self, outcome: Reply | Failed, node: _Node, send: Send, connection: Connection) -> bool:
        """False if the node has sent the request back for a connection of its own."""
        if isinstance(outcome, Failed):
            return True
        if connection.is_open and not pipelining.announced(outcome.headers):  # The rest would be served one by one.
            node.in_flight_max = 0
            connection.retire()
        if outcome.status != Misdirected.status:
            return True
        node.unshared_until[send.group, send.queue] = self._loop.time() + UNSHARED_S
        return False

    async def _dial_shared(self, connection: Connection) -> None:
        try:
            await self._dial(connection, None, CONNECT_TIMEOUT_S)
        except (OSError, ValueError) as error:
            connection.fail(_reason(error))

    async def _exchange_alone(self, node: _Node, send: Send, deadline: float) -> Reply | Failed:
        try:
            connection = await self._take(send, deadline)
        except (OSError, ValueError) as error:  # The latter is a host name that cannot be one.
            node.heard.set()
            return Failed(Failure.NOT_SENT, _reason(error))
        self._busy.add(connection)
        try:
            data = encoded(connection.target, send.request, _QUESTION if send.queue else "")
            outcome = await connection.exchange(data, deadline)
            if send.queue:
                if isinstance(outcome, Reply) and _ANNOUNCED in outcome.headers:
                    node.in_flight_max = pipelining.announced(outcome.headers)
                node.heard.set()
            return outcome
        finally:
            self._busy.discard(connection)
            self._places.release()
            if self.is_closed or not connection.is_idle:  # A call that was cancelled may go on waiting at the node.
                connection.close()
            elif connection.is_open:
                node.idle.append(connection)

    async def close(self) -> None:
        """Also those in use. Idempotent."""
        self.is_closed = True
        if not self._loop.is_closed():
            idle = [each for node in self._nodes.values() for each in node.idle]
            for connection in [*self._busy, *self._shared, *idle]:
                connection.close()
            dialling = [task for task in self._shared.values() if task.cancel()]
            await asyncio.gather(asyncio.sleep(0), *dialling, return_exceptions=True)  # Sockets close in the next pass.
        self._nodes.clear()
        self._shared = {}

    async def _take(self, send: Send, deadline: float) -> Connection:
        """With one of the places. No timer is set where nothing has to be waited for."""
        if not self._places.locked() and (connection := self._take_idle(send.node)):
            await self._places.acquire()
            return connection
        async with asyncio.timeout_at(deadline):
            await self._places.acquire()
        try:
            if connection := self._take_idle(send.node):
                return connection
            return await self._dial(Connection(self._target(send.node)), deadline, send.connect_timeout_s)
        except BaseException:
            self._places.release()
            raise

    def _take_idle(self, node: str) -> Connection | None:
        idle, stale_s = self._nodes[node].idle, self._loop.time() - IDLE_S_MAX
        while idle and idle[0].idle_since_s < stale_s:
            idle.popleft().close()
        while idle:
            if (connection := idle.pop()).is_open:
                return connection
        return None

    def _target(self, node: str) -> Target:
        return Target(node, self._tls is not None)

    async def _dial(self, connection: Connection, deadline: float | None, connect_s: float) -> Connection:
        """``connect_s`` counts from the end of the lookup."""
        host, left_s = connection.target.host, None if deadline is None else deadline - self._loop.time()
        addresses = await lookups.resolve_async(host, connection.target.port, left_s)
        until = self._loop.time() + connect_s
        async with asyncio.timeout_at(until if deadline is None else min(until, deadline)):
            sock = await start_connection(
                addresses, happy_eyeballs_delay=NEXT_ADDRESS_S, socket_factory=self._make_socket
            )
            name = None if self._tls is None else host.rstrip(".")
            await self._loop.create_connection(lambda: connection, sock=sock, ssl=self._tls, server_hostname=name)
        return connection
