"""``GET /v1/watch``: changes as Server-Sent Events, on connections that have nothing else to do any more.

Whoever begins to watch leaves the lane, or aiohttp, for good: what remains of its connection is a ``Stream``, without a
task, a queue or a place among the requests. Who is told what, and when, is decided in ``dkv.store.watchers``.
"""

from __future__ import annotations

import asyncio
import socket
from base64 import b64encode
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final
from urllib.parse import urlencode

import msgspec

from dkv import linux
from dkv.api.connection import Places
from dkv.api.envelope import Envelope
from dkv.api.exchange import AUTHORIZATION, Exchange
from dkv.api.guard import Guard
from dkv.api.limits import Limits
from dkv.api.plans import WATCH, WATCH_TARGET, WatchPlan, plan_watch
from dkv.api.replies import BASE64
from dkv.api.response import EVENTS, Response, StreamedResponse
from dkv.api.routes import Need, Resource
from dkv.errors import Busy, Compacted, DkvError, HistoryElsewhere, ShuttingDown
from dkv.kv.history import CLEARED, DELETED, EXPIRED, Change, row_of, whole
from dkv.raft.contracts import Ticket
from dkv.raft.waiters import FutureTicket
from dkv.slots import HOME
from dkv.store.contract import Operations, Store
from dkv.store.feed import Feed
from dkv.store.merge import Cursor, Told
from dkv.store.watchers import BEAT_S, Cohort, Watchers

SEND_BUFFER_BYTES: Final = 64 * 1024
"""In the kernel, for each watcher; by itself it would take 4 MB for one that stopped reading."""

DEAD_MS: Final = 30_000
"""After so long without a word from the other machine the kernel gives the connection up."""

CHUNK_BYTES: Final = 64 * 1024
"""Of events in one write; one event may be larger."""

RETRY_MS: Final = 500
"""When a browser is to come back after its connection ended; by itself it would wait for seconds."""


# Words


class Event(msgspec.Struct, gc=False, omit_defaults=True):
    """``kind``: set, delete, expire, or delete_prefix, whose ``key`` is the prefix. ``val`` is there for a set;
    ``encoding`` and ``type`` mark a value that is bytes, as in ``replies``. ``revision``: of the entry that did it."""

    kind: str
    key: str
    revision: int
    val: str | msgspec.UnsetType = msgspec.UNSET
    encoding: str | msgspec.UnsetType = msgspec.UNSET
    type: str | msgspec.UnsetType = msgspec.UNSET


class End(msgspec.Struct, gc=False):
    """Why the stream ends here, in the words of every refusal."""

    error: str
    code: str
    retryable: bool = True


_encode: Final = msgspec.json.Encoder().encode
_ENDS: Final = {DELETED: "delete", EXPIRED: "expire", CLEARED: "delete_prefix"}


class EventStream:
    """``dkv.store.watchers.Wording`` in the format of HTML's ``EventSource``. An id without data is a place to go on
    from, and no event."""

    def __init__(self, token: Callable[[Cursor], str]) -> None:
        self._token = token

    def beginning(self, place: Cursor) -> bytes:
        return b"retry: %d\n%s" % (RETRY_MS, self.progress(place))

    def changes(self, changes: Sequence[Told]) -> tuple[bytes, int]:
        parts: list[bytes] = []
        size_bytes = 0
        for change, cursor in changes:
            parts.append(b"id: %s\ndata: %s\n\n" % (self._token(cursor).encode(), _encode(_event(change))))
            size_bytes += len(parts[-1])
            if size_bytes >= CHUNK_BYTES:
                break
        return b"".join(parts), len(parts)

    def progress(self, place: Cursor) -> bytes:
        return b": alive\nid: %s\n\n" % self._token(place).encode()

    def behind(self, place: Cursor) -> bytes:
        text = (
            "This node does not keep any more what came next: you read too slowly, or it was given a newer state. Come "
            "back with the last id; a node that has it will go on, or else you are told that changes were missed."
        )
        return self.progress(place) + self.end(Compacted(text))

    def farewell(self, place: Cursor | None) -> bytes:
        end = self.end(ShuttingDown("This node is shutting down. Come back with the last id, at any other."))
        return end if place is None else self.progress(place) + end

    def end(self, error: DkvError, *, retryable: bool = True) -> bytes:
        return b"event: end\ndata: %s\n\n" % _encode(End(error.message, error.code, retryable))


def _event(change: Change) -> Event:
    ended = _ENDS.get(change.record)
    if ended is not None:
        return Event(ended, change.key, change.place.index)
    row = row_of(change)
    if isinstance(row.value, bytes):
        return Event("set", change.key, row.revision, b64encode(row.value).decode(), BASE64, "bytes")
    return Event("set", change.key, row.revision, row.value)


# Connections


class Stream(asyncio.Protocol):
    """One watcher's connection: a ``dkv.store.watchers.Watcher``."""

    __slots__ = ("_is_reading", "_streams", "_transport", "authorization", "cohort", "prefix")

    def __init__(self, streams: Streams, transport: asyncio.Transport, prefix: str, authorization: str) -> None:
        self.prefix, self.authorization = prefix, authorization
        self._streams, self._transport = streams, transport
        self._is_reading = True
        self.cohort: Cohort | None = None

    def write(self, data: bytes) -> bool:
        self._transport.write(data)
        return self._is_reading

    def end(self, data: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.write(data)
            self._transport.close()

    def abort(self) -> None:
        self._transport.abort()

    def pause_writing(self) -> None:
        self._is_reading = False

    def resume_writing(self) -> None:
        self._is_reading = True
        self._streams.resume(self)

    def data_received(self, data: bytes) -> None:
        """Nothing more is expected, and nothing is answered: a connection serves one watch."""

    def connection_lost(self, exc: BaseException | None) -> None:
        self._streams.lost(self)


class Streams:
    """All watchers of one node, and what drives them between the turns."""

    def __init__(self, guard: Guard) -> None:
        self._guard, self._grants = guard, guard.grants()
        self.places = Places(0)
        """The server's, once it listens."""
        self._watchers: Watchers | None = None
        self._words: EventStream
        self._open: set[Stream] = set()
        self._is_closing = False
        self._soon: asyncio.Handle | None = None
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._open)

    def check_room(self) -> None:
        """Raises ``Busy`` or ``ShuttingDown``."""
        if self._is_closing:
            raise ShuttingDown("This node is shutting down; watch at another one.", retry_after_s=1.0)
        if len(self._open) >= self.places.watchers_limit:
            raise Busy(
                f"{len(self._open)} clients watch at this node already, which is its limit. Watch at another node.",
                retry_after_s=1.0,
            )

    def begin(self, feed: Feed, prefix: str, place: Cursor, authorization: str, transport: asyncio.Transport) -> None:
        """The head was sent; what follows is a stream."""
        stream = Stream(self, transport, prefix, authorization)
        transport.set_protocol(stream)
        self._open.add(stream)
        self.places.watching += 1
        if self._is_closing or transport.is_closing():
            transport.close()
            return
        sock = transport.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
        linux.give_up_after(sock, DEAD_MS)
        transport.set_write_buffer_limits(high=0)
        if self._watchers is None:
            self._words = EventStream(feed.token)
            self._watchers = Watchers(feed.merge, self._words)
            feed.follow(self._follow, self.__len__)
        feed.catch_up()
        stream.write(self._words.beginning(place))
        self._watchers.add(stream, prefix, place)
        self._wake()
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(BEAT_S, self._beat)

    def resume(self, stream: Stream) -> None:
        """It reads again."""
        if self._watchers is not None:
            self._watchers.resume(stream)
            self._wake()

    def lost(self, stream: Stream) -> None:
        """Its connection has ended."""
        self._open.discard(stream)
        self.places.watching -= 1
        if self._watchers is not None:
            self._watchers.remove(stream)

    def _follow(self) -> None:
        assert self._watchers is not None, "a feed is followed for somebody"
        if self._watchers.follow() or self._guard.grants() is not self._grants:
            self._wake()

    def _expel(self, watchers: Watchers) -> None:
        """Before anybody is told anything: end the watches that their tokens do not allow any more."""
        grants = self._guard.grants()
        if grants is self._grants:
            return
        self._grants = grants
        for stream in self._open:
            try:
                self._guard.grant_of(stream.authorization).check_read((stream.prefix,))
            except DkvError as error:
                if stream.cohort is not None:
                    watchers.end(stream, self._words.end(error, retryable=False))

    def _wake(self) -> None:
        if self._soon is None:
            self._soon = asyncio.get_running_loop().call_soon(self._step)

    def _step(self) -> None:
        self._soon = None
        assert self._watchers is not None, "a step without watchers"
        self._expel(self._watchers)
        if self._watchers.step():
            self._wake()

    def _beat(self) -> None:
        self._timer = None
        assert self._watchers is not None, "a heartbeat without watchers"
        if self._watchers.beat():
            self._wake()
        if self._open:
            self._timer = asyncio.get_running_loop().call_later(BEAT_S, self._beat)

    def drain(self) -> None:
        """The node stops: all are sent away with their place, in slices."""
        if not self._is_closing:
            self._is_closing = True
            if self._watchers is not None:
                self._watchers.close()
                self._wake()

    def close(self) -> None:
        """Nobody is waited for any more."""
        self._is_closing = True
        for handle in (self._soon, self._timer):
            if handle is not None:
                handle.cancel()
        for stream in list(self._open):
            stream.end(b"")


# Requests


class WatchRoutes:
    """The handler, on both ways through HTTP."""

    def __init__(self, store: Store, guard: Guard, operations: Operations, envelope: Envelope, limits: Limits) -> None:
        self._store, self._operations, self._envelope = store, operations, envelope
        self._guard, self._timeout_s = guard, limits.request_timeout_s
        self.streams = Streams(guard)

    def resource(self) -> Resource:
        return Resource(WATCH_TARGET, {"GET": self._get}, need=Need.TOKEN)

    def begin(self, exchange: Exchange, plan: WatchPlan, ticket: Ticket) -> None:
        """The ticket hears of the place that ``respond`` makes a reply of, perhaps at once."""
        self.streams.check_room()
        self._store.feed().begin(plan.token, plan.prefix, ticket, deadline=exchange.deadline(self._timeout_s))

    def respond(self, exchange: Exchange, plan: WatchPlan, place: Cursor) -> Response:
        """Raises ``Busy``, ``Unauthorized`` or ``Forbidden``."""
        self._guard.check_read(exchange, (plan.prefix,))
        self.streams.check_room()
        feed = self._store.feed()
        reply = self._envelope.reply(exchange, b"", content_type=EVENTS, extra="X-Accel-Buffering: no\r\n")
        head = reply.head.replace("Content-Length: 0\r\n", "")
        authorization = exchange.headers.get(AUTHORIZATION, "")
        return StreamedResponse(head, partial(self.streams.begin, feed, plan.prefix, place, authorization))

    async def _get(self, exchange: Exchange) -> Response:
        exchange.parse_parameters(WATCH.parameters)
        plan = plan_watch(exchange)
        ticket = FutureTicket(asyncio.get_running_loop())
        try:
            self.begin(exchange, plan, ticket)
            place = await ticket.future
        except Compacted as error:
            return await self._elsewhere(exchange, plan, error)
        if exchange.method == "HEAD":
            return self._envelope.reply(exchange, b"", content_type=EVENTS)
        return self.respond(exchange, plan, place)

    async def _elsewhere(self, exchange: Exchange, plan: WatchPlan, error: Compacted) -> Response:
        """To a node whose history of home goes back further, if there is one. Other groups' are fetched instead."""
        feed = self._store.feed()
        place = feed.places(plan.token).get(HOME)
        if place is None or feed.home.history.reaches(place):
            raise error
        node = await self._operations.find_history(whole(place), exchange.deadline(self._timeout_s))
        if node is None:
            raise error
        moved = HistoryElsewhere(f"This node's history begins later than your place; that of {node.id} does not.")
        moved.details["node"] = {"id": node.id, "rest": node.rest}
        query = urlencode({"prefix": plan.prefix, "from": plan.token})  # some clients lose headers on the way
        return self._envelope.error(
            exchange, moved, extra=f"Location: {exchange.scheme}://{node.rest}{WATCH_TARGET}?{query}\r\n"
        )
