"""``OpenLoop`` sends HTTP requests at a given rate, whether or not replies have come. It needs Linux.

``bench`` and Locust's plain tests use it. A request costs no greenlet, task or timer, so one core can send more than a
cluster on several cores answers. It has no event loop of its own, and only ``fileno`` has to be watched. So it also
runs in Locust's process, where gevent rules out uvloop.

Invariants: a connection has at most one request in flight, and each request that has begun ends exactly once.
"""

import math
import os
import select
import socket
import ssl
from collections import defaultdict, deque
from contextlib import suppress
from itertools import takewhile
from time import monotonic
from typing import Final, Protocol

from dkv.client.transport import trust
from dkv.client.transport.http1 import ReplyReader
from dkv.runtime.linux import create_timer, set_timer
from dkv_harness.generators.responses import READ_BYTES, Response, usual_reply
from dkv_harness.generators.schedule import Schedule
from dkv_harness.runtime import linux

GATHER_SHARE: Final = 0.2
"""On average a request then waits for a tenth of its latency, which counts towards that latency."""
_NOT_YET: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class OpenRequest:
    """A request that has begun. Its ``Sender`` sets all fields except ``until_s``. Times are monotonic."""

    __slots__ = ("data", "due_s", "may_repeat", "node", "until_s")

    due_s: float
    node: str
    data: bytes
    may_repeat: bool
    """Whether it is sent again if a kept connection closes before any reply (RFC 9112 §9.3.1). Only reads may be."""
    until_s: float


class Sender[Request: OpenRequest](Protocol):
    """Decides what an ``OpenLoop`` sends, and counts the results."""

    def begin(self, due_s: float, late_s: float | None) -> Request:
        """Make the request that was due at ``due_s``.

        ``late_s`` is the generator's own delay. It is None if the request had to wait for another one to end.
        """

    def take_response(self, request: Request, response: Response) -> bool:
        """Handle a reply, or an error with status 0. Return whether to send the request again, as for a redirect."""

    def dial(self, node: str) -> None:
        """Open a connection, now or later, and pass it or the error to ``OpenLoop.end_dial``."""


class _Stream[Request: OpenRequest]:
    """A connection. ``reader`` is set while a reply is incomplete, and ``unsent`` while a request is."""

    __slots__ = ("is_kept", "pool", "reader", "request", "socket", "unsent")

    def __init__(self, stream: socket.socket, pool: _NodePool[Request]) -> None:
        self.socket = stream
        self.pool = pool
        self.request: Request | None = None
        self.reader: ReplyReader | None = None
        self.unsent = memoryview(b"")
        self.is_kept = False


class _NodePool[Request: OpenRequest]:
    """One node's idle connections, and the requests that wait for one. One of the two is always empty."""

    def __init__(self) -> None:
        self.idle: list[_Stream[Request]] = []
        self.waiting: deque[Request] = deque()
        self.dialling = 0
        self.connections = 0


class OpenLoop[Request: OpenRequest]:
    """Sends the requests of ``sender`` on schedule, while ``poll`` is called. Raises OSError outside Linux.

    - ``open_max``: the most requests in flight. Further ones are overdue, which takes no memory.
    - ``dialling_max``: the most connections to one node that are being opened at a time.
    - ``timeout_s``: how long a request may make no progress.
    - ``tick_s_min``: the shortest interval between two wake-ups to send. Each sends all requests that are due.
    """

    def __init__(
        self, sender: Sender[Request], *, open_max: int, dialling_max: int, timeout_s: float, tick_s_min: float
    ) -> None:
        self.open_max = open_max
        self.gather_s_max = 0.0
        """How long due requests may wait to be sent together, if that is at most GATHER_SHARE of their latency."""
        self.open: dict[Request, _Stream[Request] | None] = {}
        """The requests in flight with their connections, in the order of ``until_s``."""
        self._sender = sender
        self._dialling_max = dialling_max
        self._timeout_s = timeout_s
        self._tick_s_min = tick_s_min
        self._pools: defaultdict[str, _NodePool[Request]] = defaultdict(_NodePool)
        self._streams: dict[int, _Stream[Request]] = {}
        self._schedule: Schedule | None = None
        self._rate_per_s = 0.0
        self._full_s = -math.inf
        """The last time at which no further request could be in flight."""
        self._sent_s = 0.0
        self._allowed = math.inf
        self._answered: deque[tuple[Request, Response]] = deque()
        self._tick_timer = create_timer()
        self._expiry_timer = create_timer()
        self._poller = linux.open_poller()
        self._poller.register(self._tick_timer, select.POLLIN)
        self._poller.register(self._expiry_timer, select.POLLIN)
        self._expire()

    def fileno(self) -> int:
        """Return the descriptor that is readable whenever ``poll`` has work."""
        return int(self._poller.fileno())

    def connections(self, node: str) -> int:
        return self._pools[node].connections

    @property
    def allowed(self) -> float:
        return self._allowed

    def allow(self, count: float) -> None:
        """Let this many more requests begin. While that is none, no request becomes due."""
        self._allowed = count
        if count and self._rate_per_s and self._schedule is None:
            self._follow_rate()
        elif not count and self._schedule:
            self._pause()

    def set_rate(self, rate_per_s: float) -> int:
        """Change the rate. 0 pauses the load, and drops the overdue requests. Return how many were dropped."""
        if rate_per_s == self._rate_per_s:
            return 0
        self._rate_per_s = rate_per_s
        if rate_per_s and self._allowed:
            self._follow_rate()
            return 0
        dropped = min(self._schedule.overdue(self._sent_s), self._allowed) if self._schedule else 0
        self._pause()
        return int(dropped)

    def poll(self, timeout_s: float = 0) -> None:
        """Handle the replies and timeouts, and then send what is due. Wait up to ``timeout_s`` for any of that."""
        is_due = len(self.open) >= self.open_max
        has_expired = False
        for descriptor, events in self._poller.poll(timeout_s):
            stream = self._streams.get(descriptor)
            if stream and events == select.POLLOUT:
                self._write_rest(stream)
            elif stream:
                self._receive(stream)
            elif descriptor == self._tick_timer:
                is_due = True
                with suppress(BlockingIOError):
                    os.read(descriptor, 8)
            else:
                has_expired = True
        # Handling the replies after all system calls is faster, because those evict the CPU's caches.
        while self._answered:
            self._end(*self._answered.popleft())
        if has_expired:
            self._expire()
        if is_due and self._schedule:
            self._send_due(self._schedule)

    def add(self, node: str, connected: socket.socket) -> None:
        """Take over a connection that was opened ahead of the load."""
        connected.setblocking(False)
        pool = self._pools[node]
        pool.connections += 1
        stream = self._streams[connected.fileno()] = _Stream(connected, pool)
        self._poller.register(connected.fileno(), select.POLLIN)
        stream.is_kept = not pool.waiting
        self._release(stream)

    def end_dial(self, node: str, result: socket.socket | OSError) -> None:
        """Take the result of ``Sender.dial``. An error fails the request that has waited longest for that node."""
        pool = self._pools[node]
        pool.dialling -= 1
        if not isinstance(result, OSError):
            self.add(node, result)
        elif pool.waiting:
            self._end(pool.waiting.popleft(), Response.failed(result))
        self._dial(node, pool)

    def close(self) -> None:
        """Close all connections and timers. The requests in ``open`` stay there."""
        for stream in self._streams.values():
            stream.socket.close()
        self._poller.close()
        os.close(self._tick_timer)
        os.close(self._expiry_timer)

    def _follow_rate(self) -> None:
        """Begin the schedule, or continue it at the new rate. Its requests and the timer's ticks come together."""
        period_s = 1 / self._rate_per_s
        first_s = monotonic()
        if self._schedule is None:
            self._schedule = Schedule(self._rate_per_s, first_s)
        else:
            first_s = max(first_s, self._schedule.suspend(first_s) + period_s)
            self._schedule.resume(self._rate_per_s, first_s)
        set_timer(self._tick_timer, first_s, math.ceil(max(period_s, self._tick_s_min) * 1e9))

    def _pause(self) -> None:
        self._schedule = None
        set_timer(self._tick_timer, math.inf)

    def _send_due(self, schedule: Schedule) -> None:
        """Make all due requests, and then send them. A node wakes at the first, and so finds more of them waiting."""
        now_s = monotonic()
        latency_s = len(self.open) / self._rate_per_s  # By Little's law.
        if now_s - self._sent_s < min(self.gather_s_max, GATHER_SHARE * latency_s):
            return
        self._sent_s = now_s
        room = min(self._allowed, self.open_max - len(self.open))
        begun: list[Request] = []
        while len(begun) < room and (due_s := schedule.take(now_s)) is not None:
            begun.append(self._sender.begin(due_s, monotonic() - due_s if due_s > self._full_s else None))
        for request in begun:
            self._send(request)
        if len(self.open) >= self.open_max:
            self._full_s = now_s
        self.allow(self._allowed - len(begun))

    def _send(self, request: Request) -> None:
        pool = self._pools[request.node]
        if pool.idle:
            self._write(pool.idle.pop(), request)  # The one used last is the most likely to be still open.
            return
        self._note_open(request, None)
        pool.waiting.append(request)
        self._dial(request.node, pool)

    def _note_open(self, request: Request, stream: _Stream[Request] | None) -> None:
        request.until_s = monotonic() + self._timeout_s
        self.open[request] = stream

    def _dial(self, node: str, pool: _NodePool[Request]) -> None:
        if pool.dialling < min(len(pool.waiting), self._dialling_max):
            pool.dialling += 1
            self._sender.dial(node)

    def _write(self, stream: _Stream[Request], request: Request) -> None:
        stream.request = request
        self._note_open(request, stream)
        try:
            sent = stream.socket.send(request.data)
        except _NOT_YET:
            sent = 0
        except OSError as error:
            self._lose(stream, error)
            return
        if sent < len(request.data):
            stream.unsent = memoryview(request.data)[sent:]
            self._poller.modify(stream.socket.fileno(), select.POLLIN | select.POLLOUT)

    def _write_rest(self, stream: _Stream[Request]) -> None:
        try:
            while stream.unsent and (sent := stream.socket.send(stream.unsent)):
                stream.unsent = stream.unsent[sent:]
                self._note_progress(stream)
        except _NOT_YET:
            return
        except OSError as error:
            self._lose(stream, error)
            return
        if not stream.unsent:
            self._poller.modify(stream.socket.fileno(), select.POLLIN)

    def _note_progress(self, stream: _Stream[Request]) -> None:
        assert stream.request is not None, "an idle connection has made progress"
        del self.open[stream.request]
        self._note_open(stream.request, stream)

    def _receive(self, stream: _Stream[Request]) -> None:
        request = stream.request
        try:
            data = stream.socket.recv(READ_BYTES)
            if request is None or not (data or stream.reader):
                raise ConnectionResetError("the server has closed the connection")
            response = None if stream.reader else usual_reply(data)
            keeps_alive = True
            if response is None:
                reader = stream.reader = stream.reader or ReplyReader()
                reply = reader.feed(data)
                if reply is None:
                    self._note_progress(stream)
                    return
                response = Response.of(reply.status, reply.body, reply.headers)
                keeps_alive = reader.keeps_alive
                stream.reader = None
        except _NOT_YET:  # TLS has messages of its own, such as session tickets.
            return
        except OSError as error:
            self._lose(stream, error)
            return
        stream.request = None
        stream.is_kept = True
        if keeps_alive and not stream.unsent:
            self._release(stream)
        else:
            self._drop(stream)
        self._answered.append((request, response))

    def _release(self, stream: _Stream[Request]) -> None:
        if waiting := stream.pool.waiting:
            request = waiting.popleft()
            del self.open[request]
            self._write(stream, request)
        else:
            stream.pool.idle.append(stream)

    def _end(self, request: Request, response: Response) -> None:
        del self.open[request]
        if self._sender.take_response(request, response):
            self._send(request)

    def _lose(self, stream: _Stream[Request], error: OSError) -> None:
        trust.clear_errors(is_tls=hasattr(stream.socket, "cipher"))
        self._drop(stream)
        request = stream.request
        if request is None:
            stream.pool.idle.remove(stream)
        elif request.may_repeat and stream.is_kept and not stream.reader:
            del self.open[request]
            self._send(request)
        else:
            self._end(request, Response.failed(error))

    def _drop(self, stream: _Stream[Request]) -> None:
        stream.pool.connections -= 1
        del self._streams[stream.socket.fileno()]
        self._poller.unregister(stream.socket.fileno())
        stream.socket.close()

    def _expire(self) -> None:
        """Fail the requests whose time is over, and set the timer for the earliest time at which another's can be."""
        now_s = monotonic()
        for request in [*takewhile(lambda each: each.until_s <= now_s, self.open)]:
            if stream := self.open[request]:
                self._drop(stream)
            else:
                self._pools[request.node].waiting.remove(request)
            self._end(request, Response.failed(TimeoutError("timed out")))
        oldest = next(iter(self.open), None)
        set_timer(self._expiry_timer, oldest.until_s if oldest else now_s + self._timeout_s)
