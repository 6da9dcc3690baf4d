"""The connection of one watcher, from the time that it has left the HTTP server (``dkv.api.routes.watches``)."""

import asyncio
from collections.abc import Mapping
from typing import NamedTuple, Protocol

from dkv.api.connection import peer_of
from dkv.api.exchange import AUTHORIZATION
from dkv.api.plans import WatchPlan
from dkv.api.unsent import PROGRESS_BYTES, Unsent
from dkv.runtime.connection_errors import contained, end_connection
from dkv.watch.watchers import Cohort


class StreamOwner(Protocol):
    """What a stream needs of the object that has all streams of its node."""

    unsent: Unsent

    def resume(self, stream: Stream) -> None: ...

    def lost(self, stream: Stream) -> None: ...


class Caller(NamedTuple):
    """The details of a watch's HTTP request that are kept for as long as its stream runs.

    ``takes_chunks`` says that the client accepts chunked transfer encoding. That matters because, without chunks, the
    ``requests`` library delivers no events until its buffer is full.
    """

    headers: Mapping[str, str]
    takes_chunks: bool
    gets_pings: bool = False
    goal: str = ""


class Stream(asyncio.Protocol):
    """One watcher's connection. Implements ``dkv.watch.watchers.Watcher``."""

    __slots__ = (
        "_is_chunked",
        "_is_writable",
        "_streams",
        "_transport",
        "_unread_bytes",
        "authorization",
        "cohort",
        "goal",
        "headers",
        "plan",
    )

    def __init__(self, streams: StreamOwner, transport: asyncio.Transport, plan: WatchPlan, caller: Caller) -> None:
        self.plan = plan
        self.headers = caller.headers
        self.authorization = caller.headers.get(AUTHORIZATION, "")
        self.goal = caller.goal
        self._is_chunked = caller.takes_chunks
        self._streams = streams
        self._transport = transport
        self._is_writable = True
        self._unread_bytes = 0
        self.cohort: Cohort | None = None

    def client(self) -> str:
        return peer_of(self._transport)

    def write(self, data: bytes, shared: bytes = b"") -> bool:
        if self._transport.is_closing():  # After a reset, ``connection_lost`` is not called at once.
            return self._is_writable
        try:
            if not shared:
                self._transport.write(self._framed(data))
            elif self._is_chunked:
                head = b"%x\r\n%b" % (len(data) + len(shared), data)
                self._streams.unsent.write(self._transport, head, shared, b"\r\n")
            else:
                self._streams.unsent.write(self._transport, data, shared)
        except Exception as error:
            end_connection(self._transport, error)
        return self._is_writable

    def ping(self, data: bytes) -> None:
        """Write a ping, unless earlier data are still waiting to be sent to the client."""
        if self._is_writable:
            self.write(data)

    def end(self, data: bytes) -> None:
        if not self._transport.is_closing():
            with contained(self._transport):
                self._transport.write(self._framed(data) + (b"0\r\n\r\n" if self._is_chunked else b""))
                self._transport.close()

    def _framed(self, data: bytes) -> bytes:
        return b"%x\r\n%b\r\n" % (len(data), data) if self._is_chunked and data else data

    def abort(self) -> None:
        self._transport.abort()

    def has_read(self) -> bool:
        before_bytes, self._unread_bytes = self._unread_bytes, self._transport.get_write_buffer_size()
        return before_bytes - self._unread_bytes >= PROGRESS_BYTES

    def pause_writing(self) -> None:
        self._unread_bytes = self._transport.get_write_buffer_size()
        self._is_writable = False

    def resume_writing(self) -> None:
        self._is_writable = True
        self._streams.resume(self)

    def data_received(self, data: bytes) -> None:
        """Ignore further input: a connection serves only one watch."""

    def connection_lost(self, exc: BaseException | None) -> None:
        self._streams.lost(self)
