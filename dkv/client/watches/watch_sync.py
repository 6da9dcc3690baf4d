"""A watch as a blocking iterator. ``Watching`` makes the decisions; this module connects, reads and waits.

Invariant: an interruption, such as Ctrl-C, loses no event. What was read becomes a ``_Batch`` in one assignment. A
connection that was interrupted before that is dropped, and the watch resumes after the batch before.
"""

from __future__ import annotations

import math
import os
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from types import TracebackType
from typing import NamedTuple

from dkv.client.interruptions import raise_if_interruption
from dkv.client.mutexes import interruptible
from dkv.client.requests.protocol import Request
from dkv.client.requests.steps import CONNECT_TIMEOUT_S, Raise, Wait
from dkv.client.transport.dialling import dial, is_refused
from dkv.client.transport.http1 import StreamedReply, Target, encoded
from dkv.client.transport.pacing import Permits, check_spare_files
from dkv.client.transport.pool_sync import wait_readable
from dkv.client.waits import GRACE_S
from dkv.client.watches.watching import (
    BrokenStream,
    Connect,
    StreamReader,
    WatchEvent,
    Watching,
    is_stream,
    not_streaming,
)
from dkv.errors import DkvError, WrongCluster
from dkv.runtime.certificates import explain

READ_BYTES = 64 * 1024

READ_S_MIN = 0.005
"""The minimum timeout of a read. A program that was busy past the silence timeout still gets what arrived meanwhile."""

_NOTHING_RECEIVED = (TimeoutError, BlockingIOError, ssl.SSLWantReadError)
"""What a socket raises when its timeout is over. The last two are for a timeout of 0."""


class _Batch(NamedTuple):
    """The events of one read, each with its token. The stream goes on from ``end_token``."""

    events: Iterator[tuple[str, WatchEvent]]
    end_token: str


class Watch:
    """A blocking iterator over changes. Each goes to one reader. Any thread or signal handler may ``close`` it.

    After a failure it resumes by itself, at another node if need be. It raises ``Compacted`` if changes were missed,
    ``ClusterReplaced`` if another cluster has taken the place of its own, and another ``DkvError`` if no node has
    served it for minutes. After that a new watch may begin at ``token``.
    """

    def __init__(
        self,
        watching: Watching,
        lock: threading.RLock,
        clock: Callable[[], float],
        tls: ssl.SSLContext | None = None,
        on_data: Callable[[], None] = lambda: None,
        timeout_s: float = math.inf,
        turns: Callable[[str], Permits] = lambda node: Permits(),
    ) -> None:
        """Connect at once, so that the next write is seen. ``on_data`` is called whenever data has arrived.

        The watch closes itself after ``timeout_s``. ``turns`` returns the permits to dial a node; its name is released.
        """
        self._on_data = on_data
        self._heard_at = 0.0
        self._permits = turns
        self._watching = watching
        self._lock = lock
        self._clock = clock
        self._tls = tls
        self._is_closed = False
        self._pause = threading.Lock()
        """A pause waits on this lock, which ``close`` releases. An ``Event`` can deadlock in a signal handler."""
        self._pause.acquire()
        self._reading = interruptible(threading.Lock())
        self._sock: socket.socket | None = None
        self._pid = os.getpid()
        self._response: StreamedReply | None = None
        self._reader = StreamReader()
        self._token = watching.token
        self._batch = _Batch(iter(()), watching.token)
        self._is_in_step = True
        """False while bytes may have left the connection that have not reached the parsers or the batch."""
        began_at = time.monotonic()
        self._ends_at = began_at + timeout_s + GRACE_S
        try:
            self._connect()
            if self._response is None:
                raise self._watching.unserved()
        except BaseException:  # The caller gets no object to close.
            self._drop()
            raise
        self._ends_at = began_at + timeout_s

    def _is_open(self) -> bool:
        if time.monotonic() >= self._ends_at:
            self._is_closed = True
        return not self._is_closed

    def _within(self, seconds: float) -> float:
        """Shorten a timeout to the time that the watch has left."""
        return max(min(seconds, self._ends_at - time.monotonic()), READ_S_MIN)

    @property
    def token(self) -> str:
        """The token from which a new watch would resume: just after the last event that was returned."""
        return self._token

    @property
    def trouble(self) -> DkvError | None:
        """An error if the watch may be behind, because it has been failing or silent for seconds; otherwise None."""
        with self._lock:
            if self._is_closed:
                self._watching.end_silence()
            return self._watching.trouble(self._clock())

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> WatchEvent:
        while self._is_open():
            batch = self._batch
            # One line without a call, so that no interruption comes between taking the event and returning it.
            for self._token, event in batch.events: return event  # noqa: E701  # fmt: skip
            try:
                with self._reading:
                    if self._batch is batch:  # Otherwise another thread has read meanwhile.
                        self._advance()
            finally:
                if self._is_closed:
                    self._drop_unless_reading()
        self._drop_unless_reading()
        raise StopIteration

    def _advance(self) -> None:
        """Connect, or read once. All events of the batch have been returned."""
        self._token = self._watching.token = self._batch.end_token
        if not self._is_in_step or self._pid != os.getpid():  # A forked child must not read its parent's connection.
            self._drop()
            self._watching.hung_up(self._clock())
            self._pid = os.getpid()
            self._is_in_step = True
        if self._response is None:
            self._connect()
        elif self._is_open():
            self._read(self._response)

    def close(self) -> None:
        """End the watch, even while a thread waits for the next event. Idempotent."""
        self._is_closed = True
        with suppress(RuntimeError):  # It was closed before.
            self._pause.release()
        sock = self._sock
        if sock is not None:
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        self._drop_unless_reading()

    def _drop_unless_reading(self) -> None:
        """Close the connection, unless a thread is reading; that thread closes it then."""
        if self._reading.acquire(blocking=False):
            try:
                self._drop()
            finally:
                self._reading.release()

    def __enter__(self) -> Watch:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _connect(self) -> None:
        """Try nodes until one streams, or the watch is closed."""
        while self._response is None and self._is_open():
            with self._lock:
                step = self._watching.next_step(self._clock())
            if isinstance(step, Raise):
                raise step.error
            if isinstance(step, Wait):
                self._pause.acquire(timeout=self._within(step.seconds))
            else:
                self._is_in_step = False
                self._ask_or_note_silence(step)
                self._is_in_step = True
            # Wait for the first token. Without one, a reconnect would start "from now on" and miss changes.
            while self._response is not None and not self._batch.end_token:
                self._read(self._response)

    def _ask_or_note_silence(self, connect: Connect) -> None:
        """A program that interrupts every attempt sees none fail. So an interrupted one may show a silence too."""
        try:
            self._ask(connect)
        except DkvError:
            raise
        except BaseException:
            if self._late_left_s() == 0:
                self._watching.note_silence()
            raise

    def _ask(self, connect: Connect) -> None:
        try:
            sock = self._sock = self._dial(connect)
            sock.settimeout(self._within(connect.timeout_s))
            target = Target(connect.node, self._tls is not None)
            sock.sendall(encoded(target, Request("GET", connect.path, headers=connect.headers)))
            response = StreamedReply()
            while (reply := response.head) is None:
                response.feed(sock.recv(READ_BYTES))
            if is_stream(reply):
                self._reader = StreamReader()
                self._response = response
                with self._lock:
                    self._watching.opened(self._clock(), reply.headers)
                self._heard_at = time.monotonic()
                return
            while reply.status >= 300 and not response.is_complete:
                response.feed(sock.recv(READ_BYTES))
            reply = response.whole()
        except (OSError, ValueError, WrongCluster) as error:
            self._break(error)
            return
        self._drop()
        if reply.status < 300:
            raise not_streaming(reply, connect.node)
        with self._lock:
            refusal = self._watching.refused(reply, self._clock())
        if refusal is not None:
            raise refusal

    def _dial(self, connect: Connect) -> socket.socket:
        with ExitStack() as permit:
            try:
                permit.enter_context(self._permits(connect.node).taken(self._within(connect.timeout_s)))
            finally:
                self._watching.queued(self._clock())
            check_spare_files(self._watching.watches_of_client())
            timeout_s = self._within(connect.timeout_s)
            return dial(connect.node, min(timeout_s, CONNECT_TIMEOUT_S), self._tls, timeout_s)

    def _read(self, response: StreamedReply) -> None:
        """Read from the stream once.

        The timeout counts from the last data received, so that a dead node is detected even if the program keeps
        interrupting its wait.
        """
        try:
            while (sock := self._sock) is not None and not response.unread_bytes and not response.is_complete:
                if self._must_notice_silence():
                    self._receive_or_note_silence(sock, response)
                else:
                    self._receive(sock, response, self._silence_left_s)
            self._is_in_step = False
            if data := response.take():
                self._heard_at = time.monotonic()
                self._watching.end_silence()
                self._keep(self._reader.feed(data))
                self._on_data()
            else:
                self._break(None)
        except (OSError, ValueError, BrokenStream) as error:
            self._break(error)
        self._is_in_step = True

    def _must_notice_silence(self) -> bool:
        """Whether a heartbeat would become overdue before the connection or the watch is given up."""
        watching = self._watching
        if watching.is_silent or watching.late_s >= watching.silence_s:
            return False
        return self._heard_at + watching.late_s < self._ends_at

    def _receive_or_note_silence(self, sock: socket.socket, response: StreamedReply) -> None:
        try:
            self._receive(sock, response, self._late_left_s)
        except _NOTHING_RECEIVED as error:
            raise_if_interruption(error)
            self._is_in_step = True
            self._watching.note_silence()

    def _receive(self, sock: socket.socket, response: StreamedReply, left_s: Callable[[], float]) -> None:
        self._wait_for_bytes(sock, left_s())
        sock.settimeout(left_s())
        self._is_in_step = False
        response.feed(sock.recv(READ_BYTES))
        self._is_in_step = True

    def _late_left_s(self) -> float:
        """It is 0 once the heartbeat is overdue, so that even the shortest read notices that."""
        return max(self._heard_at + self._watching.late_s - time.monotonic(), 0.0)

    def _silence_left_s(self) -> float:
        return self._within(self._heard_at + self._watching.silence_s - time.monotonic())

    def _wait_for_bytes(self, sock: socket.socket, timeout_s: float) -> None:
        """Wait without reading, so that the interruption of an idle watch does not cost its connection.

        The TLS sockets of gevent and eventlet wait in the read instead, because ``select`` may not be patched.
        """
        if self._tls is None:
            sock.settimeout(timeout_s)
            sock.recv(1, socket.MSG_PEEK)
        elif type(sock).__module__ == "ssl":  # It keeps no bytes back, since a read has room for a whole record.
            wait_readable([sock.fileno()], timeout_s)

    def _keep(self, received: list[tuple[str, WatchEvent | None]]) -> None:
        if received:
            events = [(token, event) for token, event in received if event is not None]
            self._batch = _Batch(iter(events), received[-1][0])
            if not self._token and received[0][1] is None:
                self._token = received[0][0]

    def _break(self, error: Exception | None) -> None:
        if error is not None:
            raise_if_interruption(error)
        self._drop()
        if not self._is_open():  # The node is not at fault.
            return
        reason = self._reader.end if error is None else explain(error)
        with self._lock:
            self._watching.broke(reason, self._clock(), is_refused=is_refused(error))

    def _drop(self) -> None:
        response, self._response = self._response, None
        sock, self._sock = self._sock, None
        for each in (response, sock):
            if each is not None:
                try:
                    each.close()
                except (OSError, ValueError) as error:
                    raise_if_interruption(error)
