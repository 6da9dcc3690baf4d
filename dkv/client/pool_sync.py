"""Kept-alive HTTP connections to nodes, on blocking sockets.

Invariants: ``NOT_SENT`` is reported only when the whole request cannot have left, for a part of one takes no effect.
The time of an exchange is bounded as a whole, also against a node that trickles its reply byte by byte. A socket
belongs to the process that opened it. Works under gevent and eventlet: no lock is held while waiting.
"""

from __future__ import annotations

import select
import ssl
import threading
import time

from dkv.client.dialling import dial
from dkv.client.http1 import ReplyReader, Target, encoded
from dkv.client.protocol import Reply, Request
from dkv.client.steps import Failed, Failure, Send
from dkv.runtime.certificates import explain

READ_BYTES = 64 * 1024

IDLE_PER_NODE_MAX = 32
"""Connections kept for later, a node. As many threads can share one client without dialling anew."""

SOCKET_S_MAX = 1e6
"""A socket's own time-out is counted in 32 bits of milliseconds."""


class _NotSent(Exception):
    """The connection broke, or the time was over, before the whole request had left."""


class _Lost(Exception):
    """The connection broke after the request had left."""


class Connection:
    """One TCP connection to one node; one exchange at a time."""

    def __init__(self, send: Send, tls: ssl.SSLContext | None) -> None:
        self._target = Target(send.node, tls is not None)
        self._sock = dial(send.node, send.connect_timeout_s, tls, send.timeout_s)
        self.reusable = True

    def exchange(self, request: Request, deadline: float) -> Reply:
        """Send and read the whole reply by ``deadline`` (``time.monotonic``); raises ``_NotSent``, ``_Lost`` or
        ``TimeoutError``.
        """
        self.reusable = False
        self._send(encoded(self._target, request), deadline)
        reader, reply = ReplyReader(), None
        try:
            while reply is None:
                self._sock.settimeout(_left_s(deadline))
                reply = reader.feed(self._sock.recv(READ_BYTES))
        except TimeoutError:
            raise
        except (OSError, ValueError) as error:
            raise _Lost(str(error) or type(error).__name__) from error
        self.reusable = reader.keeps_alive
        return reply

    def _send(self, data: bytes, deadline: float) -> None:
        """Not by ``sendall``, which does not tell whether it was the last byte that failed."""
        left = memoryview(data)
        try:
            while left:
                self._sock.settimeout(_left_s(deadline))
                left = left[self._sock.send(left) :]
        except OSError as error:  # a TimeoutError is one
            raise _NotSent(getattr(error, "strerror", None) or str(error) or "no time was left") from error

    def is_dropped(self) -> bool:
        """Whether the node closed the idle connection, or spoke out of turn: it is not used again."""
        if not hasattr(select, "poll"):  # eventlet takes it away, and ``select.select`` fails from descriptor 1024 on.
            return self._can_be_read()
        poll = select.poll()
        poll.register(self._sock, select.POLLIN)
        return bool(poll.poll(0))

    def _can_be_read(self) -> bool:
        self._sock.settimeout(0.0)
        try:
            self._sock.recv(1)
        except OSError as error:
            return not isinstance(error, BlockingIOError | ssl.SSLWantReadError)
        return True

    def close(self) -> None:
        """Idempotent."""
        self._sock.close()


class Pool:
    """Connections by node, shared by threads (or greenlets): each is out of the pool while it is in use."""

    def __init__(self) -> None:
        self._idle: dict[str, list[Connection]] = {}
        self._busy: set[Connection] = set()
        self._lock = threading.RLock()
        """Reentrant for calls in signal handlers."""
        self._closed = False
        self.tls: ssl.SSLContext | None = None

    def disinherit(self) -> None:
        """In a forked child: let go of the parent's connections, which go on there, and of a lock that a thread may
        have held which the child does not have. Those in use too: greenlets live on in the child, and would read what
        the parent is told.
        """
        inherited = [*self._busy, *(connection for idle in self._idle.values() for connection in idle)]
        self._lock, self._idle, self._busy = threading.RLock(), {}, set()
        for connection in inherited:
            connection.close()

    def exchange(self, send: Send) -> Reply | Failed:
        """Perform one step of an operation."""
        deadline = time.monotonic() + send.timeout_s
        busy, connection = self._busy, self._take(send.node)
        if connection is None:
            try:
                connection = Connection(send, self.tls)
            except (OSError, UnicodeError) as error:  # the latter: a host name that cannot be one
                return Failed(Failure.NOT_SENT, explain(error))
            if busy is not self._busy:  # a greenlet that was forked while it connected
                connection.close()
                return Failed(Failure.NOT_SENT, "the process was forked")
            busy.add(connection)
        try:
            return connection.exchange(send.request, deadline)
        except _NotSent as error:
            return Failed(Failure.NOT_SENT, str(error))
        except TimeoutError:
            return Failed(Failure.SILENT, "timed out")
        except _Lost as error:
            return Failed(Failure.LOST, str(error))
        finally:
            self._give_back(send.node, connection)

    def close(self) -> None:
        """Close what is idle now; what is in use is closed when it comes back."""
        with self._lock:
            self._closed = True
            idle, self._idle = self._idle, {}
        for connections in idle.values():
            for connection in connections:
                connection.close()

    def _take(self, node: str) -> Connection | None:
        for _ in range(IDLE_PER_NODE_MAX):
            with self._lock:
                connections = self._idle.get(node)
                connection = connections.pop() if connections else None
                if connection is None:
                    return None
                self._busy.add(connection)
            if not connection.is_dropped():
                return connection
            self._busy.discard(connection)
            connection.close()
        return None

    def _give_back(self, node: str, connection: Connection) -> None:
        with self._lock:
            self._busy.discard(connection)
            idle = self._idle.setdefault(node, [])
            keep = connection.reusable and not self._closed and len(idle) < IDLE_PER_NODE_MAX
            if keep:
                idle.append(connection)
        if not keep:
            connection.close()


def _left_s(deadline: float) -> float:
    left_s = deadline - time.monotonic()
    if left_s <= 0:
        raise TimeoutError
    return min(left_s, SOCKET_S_MAX)
