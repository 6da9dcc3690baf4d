"""A client connection that aiohttp serves, and the limit on the number of connections.

Every connection starts in the *lane* (``dkv.api.lane``), dkv's own fast HTTP handler. The lane counts the connection in
``Places``, and hands it to aiohttp at the first request that it cannot serve itself.
"""

from __future__ import annotations

import asyncio
import resource
from collections.abc import Callable
from typing import Any, Final, cast

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError
from yarl import URL

from dkv.api.admission.intake import Intake
from dkv.runtime.connection_errors import contained, end_connection

DESCRIPTORS_RESERVED: Final = 256
"""The number of file descriptors that client connections cannot use. They are kept for the Raft log, checkpoints and
links to peers. Unauthenticated connections to the node's other ports may hold up to 192 of them. If the process has
fewer than twice this number, half of its descriptors are reserved instead.
"""

RESERVE_MAX: Final = 1024
"""How many connections beyond the limit may each make one request that is not for data, so that a full node can be
probed and managed. A probe is thus read before the clients that arrive with it push it out.
"""

RESERVE_DESCRIPTORS_MAX: Final = 16
"""How many of ``DESCRIPTORS_RESERVED`` those connections may use, if clients have all other descriptors."""

MalformedHandler = Callable[[web.BaseRequest, BaseException | None, str], web.StreamResponse]


def descriptors_for_clients() -> int:
    """Return how many of this process's file descriptors client connections may use, or 0 if there is no limit."""
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if descriptors == resource.RLIM_INFINITY:
        return 0
    return descriptors - min(DESCRIPTORS_RESERVED, descriptors // 2)


class Places:
    """Counts open connections against their limit, and watchers' connections against a separate one.

    A connection either has a place or is in the reserve. One in the reserve takes no place, so however many clients are
    being refused, ``limit`` others are served.
    """

    def __init__(self, connections_max: int, watchers_max: int = 0) -> None:
        self._descriptors = descriptors_for_clients() or connections_max + watchers_max
        self.limit = min(connections_max, self._descriptors)
        self.watchers_limit = min(watchers_max, self._descriptors * 3 // 4)
        """Watchers may use at most three quarters of the descriptors, so that some are left for ordinary requests."""
        self._spare = min(RESERVE_DESCRIPTORS_MAX, self._descriptors // RESERVE_DESCRIPTORS_MAX)
        self.taken = 0
        self.reserved = 0
        self.watching = 0

    @property
    def are_all_taken(self) -> bool:
        return self.taken >= min(self.limit, self._descriptors - self.watching)

    def take(self) -> bool:
        """Count a new connection, and return whether it has a place. ``free`` must follow."""
        self.reserved += 1
        return self.move_in()

    def move_in(self) -> bool:
        """Give a connection of the reserve a place. Return False if there is none."""
        if self.are_all_taken:
            return False
        self.reserved -= 1
        self.taken += 1
        return True

    def is_beyond_reserve(self) -> bool:
        open_connections = self.taken + self.reserved + self.watching
        return self.reserved > RESERVE_MAX or open_connections > self._descriptors + self._spare

    def free(self, is_reserved: bool) -> None:
        if is_reserved:
            self.reserved -= 1
        else:
            self.taken -= 1
        assert self.taken >= 0, "a connection was lost twice"
        assert self.reserved >= 0, "a connection of the reserve was lost twice"


def pass_eof_on(transport: asyncio.Transport) -> None:
    """Tell the transport's new protocol that the client has half-closed the connection.

    The transport reports that only once, and has already reported it to the previous protocol.
    """
    if not transport.is_closing() and not cast(asyncio.Protocol, transport.get_protocol()).eof_received():
        transport.close()


def new_request(message: Any, payload: Any, protocol: Any, writer: Any, task: asyncio.Task[None]) -> web.BaseRequest:
    """Make aiohttp's request. Its parser lets a ``CONNECT`` without a target pass, at which its own factory fails."""
    if message.url is None:
        message = message._replace(path="", url=URL(), should_close=True)
    return web.BaseRequest(message, payload, protocol, writer, task, task.get_loop())


class ContainedHandler(web.RequestHandler):
    """aiohttp's protocol for one connection, whose unexpected errors go to ``end_connection``."""

    __slots__ = ()

    async def start(self) -> None:
        with contained(self.transport):
            await super().start()

    def connection_lost(self, exc: BaseException | None) -> None:
        """Show every loss as a reset. aiohttp raises it where a body is read, and an error of TLS is no bug there."""
        super().connection_lost(exc and ConnectionResetError(str(exc)))

    async def _handle_request(self, request: web.BaseRequest, *rest: Any) -> tuple[web.StreamResponse, bool]:
        """Tell a body of a loss that came just before its request's task began. aiohttp tells only a running one."""
        if self.transport is None and not request.content.is_eof():
            request.content.set_exception(ConnectionResetError("the connection ended before the body did"))
        return await super()._handle_request(request, *rest)

    def log_exception(self, *args: Any, **fields: Any) -> None:
        """Report an error that aiohttp has caught, unless it is a malformed request. That is the client's fault."""
        error = fields.get("exc_info") or RuntimeError(*args)
        if not isinstance(error, web.RequestPayloadError | HttpProcessingError):
            end_connection(self.transport, error)


class Connection(ContainedHandler):
    """The protocol for one connection of the REST port, with two more changes.

    A malformed request is answered with dkv's JSON error, and logs no traceback. A client that half-closes the
    connection (``has_ended``) still gets its replies, whereas aiohttp would close at once. The exceptions are a
    watch and a request that has to wait, which treat a half-close as a disconnect. ``is_reserved`` says that the
    connection is beyond the limit (``RESERVE_MAX``).
    """

    __slots__ = ("_answered", "_intake", "_on_malformed", "_places", "has_ended", "is_reserved", "on_hang_up")

    def __init__(
        self,
        server: web.Server,
        *,
        places: Places,
        intake: Intake,
        on_malformed: MalformedHandler,
        is_reserved: bool,
        **options: Any,
    ) -> None:
        super().__init__(server, **options)
        self._places = places
        self._intake = intake
        self._on_malformed = on_malformed
        self._answered = 0
        self.has_ended = False
        self.is_reserved = is_reserved
        self.on_hang_up: Callable[[], None] | None = None

    @property
    def is_reading_paused(self) -> bool:
        return self._reading_paused or self._buffer_paused

    @property
    def has_begun(self) -> bool:
        return self._waiter is None or self._waiter.done()  # aiohttp waits for the next request by this future.

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        self._intake.note_read(len(data))

    def _process_keepalive(self) -> None:
        """Do not take the connection for idle while its request waits for this node to read it."""
        if self.transport is not None and self._intake.holds(self.transport):
            self._next_keepalive_close_time = self._loop.time() + self._keepalive_timeout
        super()._process_keepalive()

    def eof_received(self) -> bool:  # type: ignore[override]
        """Return whether to keep the connection open for outstanding replies. Reading an incomplete body now fails."""
        self.has_ended = True
        if self.on_hang_up is not None:
            self.on_hang_up()
        if not self.is_reading_paused:  # If paused, the body's rest may be in a buffer.
            request = self._current_request
            body = self._messages[-1][1] if self._messages else None if request is None else request.content
            if body is not None and not body.is_eof():
                body.set_exception(web.RequestPayloadError("the connection ended before the body did"))
        return self._answered < self._request_count

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        """Send a reply for aiohttp, and close a half-closed connection after its last reply."""
        sent = await super().finish_response(request, resp, start_time)
        if resp.keep_alive and not request.content.is_eof():  # The caller may send its next request behind this body.
            self._lingering_time = self._keepalive_timeout
        self._answered += 1
        if self.has_ended and self._answered == self._request_count:
            self.close()
        return sent

    def give_away(self) -> asyncio.Transport:
        """Take the transport away from aiohttp, which treats the connection as closed from here on."""
        transport, self.transport = self.transport, None
        assert transport is not None, "give_away was called after the connection was lost"
        self.connection_lost(None)
        return transport

    def connection_lost(self, exc: BaseException | None) -> None:
        """Stop counting the connection in ``Places``, where the lane counted it when it was accepted."""
        self._places.free(self.is_reserved)
        super().connection_lost(exc)
        if self.on_hang_up is not None:
            self.on_hang_up()

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Answer input that is not a valid HTTP request (400) with dkv's error.

        aiohttp calls this with another status only for a bug in dkv, which it passes to ``log_exception``.
        """
        if status != web.HTTPBadRequest.status_code:
            return super().handle_error(request, status, exc, message)
        return self._on_malformed(request, exc, message or str(exc) or "unreadable")
