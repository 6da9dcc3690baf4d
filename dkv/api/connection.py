"""A client connection that aiohttp serves, and the limit on the number of connections.

Every connection starts in the *lane* (``dkv.api.lane``), dkv's own fast HTTP handler. The lane counts the connection in
``Places``, and hands it to aiohttp at the first request that it cannot serve itself.
"""

import asyncio
import resource
from collections.abc import Callable, Mapping
from typing import Any, Final, cast

import aiohttp
from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError
from yarl import URL

from dkv.api.admission.intake import Intake
from dkv.errors import StartupError
from dkv.runtime.connection_errors import contained, end_connection

DESCRIPTORS_RESERVED: Final = 256
"""The number of file descriptors that client connections cannot use. They are kept for the Raft log, checkpoints and
links to peers. Unauthenticated connections to the node's other ports may hold up to 192 of them. If the process has
fewer than twice this number, half of its descriptors are reserved instead.
"""

RESERVE_MAX: Final = 1024
"""How many extra connections a node accepts beyond its connection limit.

Each of them may make one request, such as a health probe, but none for keys or locks. So a full node can still be
probed and managed. When there are too many extra connections, the oldest is refused. The number is large enough that a
probe is read before that happens to it.
"""

RESERVE_DESCRIPTORS_MAX: Final = 16
"""The maximum number of reserved file descriptors (``DESCRIPTORS_RESERVED``) that can be lent to clients.

They are used for connections beyond the connection limit, and only if no other descriptors are free.
"""

AIOHTTP_NAMES: Final = frozenset(
    {
        "_buffer_paused",
        "_current_request",
        "_handle_request",
        "_keepalive_timeout",
        "_lingering_time",
        "_loop",
        "_messages",
        "_next_keepalive_close_time",
        "_process_keepalive",
        "_reading_paused",
        "_request_count",
        "_waiter",
    }
)
"""The private names of aiohttp's ``RequestHandler`` that this module uses or overrides."""

MalformedHandler = Callable[[web.BaseRequest, BaseException | None, str], web.StreamResponse]


def check_aiohttp() -> None:
    """Raise ``StartupError`` if aiohttp lacks one of ``AIOHTTP_NAMES``.

    Any release may rename them. A node would then fail only at some requests, or silently lose an override.
    """
    present: set[str] = set()
    for base in web.RequestHandler.__mro__:
        present.update(vars(base), getattr(base, "__static_attributes__", ()))
    if missing := sorted(AIOHTTP_NAMES - present):
        raise StartupError(
            f"aiohttp {aiohttp.__version__} lacks RequestHandler.{missing[0]}, which dkv needs. The node has not "
            "started, and its data are unchanged. Install an older aiohttp, or a newer dkv."
        )


def descriptors_for_clients() -> int:
    """Return how many of this process's file descriptors client connections may use, or 0 if there is no limit."""
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if descriptors == resource.RLIM_INFINITY:
        return 0
    return descriptors - min(DESCRIPTORS_RESERVED, descriptors // 2)


class Places:
    """Counts open client connections against the connection limit. Watches have a separate limit.

    Connections that were accepted beyond the limit are counted separately, in ``reserved``. So ``limit`` clients are
    always served, however many other connections are waiting to be refused.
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

    @property
    def are_scarce(self) -> bool:
        """Whether more than three quarters of the connections that the limit allows are open."""
        return 4 * self.taken > 3 * min(self.limit, self._descriptors - self.watching)

    def take(self) -> bool:
        """Count a new connection, and return whether it is within the limit. The caller must call ``free`` later."""
        self.reserved += 1
        return self.move_in()

    def move_in(self) -> bool:
        """Count a connection that was beyond the limit as a regular one. Return False if the limit is still reached."""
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


def peer_of(transport: asyncio.BaseTransport) -> str:
    """Return the address at the other end, or "" once the connection is closing, when asking uvloop for it may fail."""
    if transport.is_closing():
        return ""
    return str((transport.get_extra_info("peername") or ("",))[0])


def pass_eof_on(transport: asyncio.Transport) -> None:
    """After a connection was handed to a new protocol, tell that protocol that the client has half-closed it.

    This is needed because the transport reports the EOF only once, and the previous protocol has already received it.
    """
    if not transport.is_closing() and not cast(asyncio.Protocol, transport.get_protocol()).eof_received():
        transport.close()


def new_request(message: Any, payload: Any, protocol: Any, writer: Any, task: asyncio.Task[None]) -> web.BaseRequest:
    """Make aiohttp's request object.

    aiohttp's parser accepts a ``CONNECT`` without a target, but aiohttp's own request factory fails on it.
    """
    if message.url is None:
        message = message._replace(path="", url=URL(), should_close=True)
    return web.BaseRequest(message, payload, protocol, writer, task, task.get_loop())


class ContainedHandler(web.RequestHandler):
    """aiohttp's protocol for one connection, changed so that ``end_connection`` handles its unexpected errors."""

    __slots__ = ()

    async def start(self) -> None:
        with contained(self.transport):
            await super().start()

    def connection_lost(self, exc: BaseException | None) -> None:
        """Report every connection error to aiohttp as a ``ConnectionResetError``.

        aiohttp raises the error in the code that reads the body, where a TLS error must not be taken for a bug.
        """
        super().connection_lost(exc and ConnectionResetError(str(exc)))

    async def _handle_request(self, request: web.BaseRequest, *rest: Any) -> tuple[web.StreamResponse, bool]:
        """Make reading the body fail if the connection was lost just before the request's task began.

        aiohttp reports a lost connection only to a request whose task is already running.
        """
        if self.transport is None and not request.content.is_eof():
            request.content.set_exception(ConnectionResetError("the connection ended before the body did"))
        return await super()._handle_request(request, *rest)

    def log_exception(self, *args: Any, **fields: Any) -> None:
        """Report an error that aiohttp has caught, unless it is a malformed request. That is the client's fault."""
        error = fields.get("exc_info") or RuntimeError(*args)
        if not isinstance(error, web.RequestPayloadError | HttpProcessingError):
            end_connection(self.transport, error)


class Connection(ContainedHandler):
    """aiohttp's protocol for one connection of the REST port. It differs from its base class in two ways.

    A malformed request is answered with dkv's JSON error, and logs no traceback. A client that half-closes the
    connection (``has_ended``) still gets its replies, whereas aiohttp would close at once. Only watches and requests
    that have to wait treat a half-close as a disconnect.

    ``is_reserved`` says that the connection is beyond the connection limit (see ``RESERVE_MAX``). ``headers`` are those
    of its last request, and tell ``dkv top`` whose connection this is.
    """

    __slots__ = (
        "_answered",
        "_intake",
        "_on_malformed",
        "_places",
        "has_ended",
        "headers",
        "is_reserved",
        "on_hang_up",
    )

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
        self.headers: Mapping[str, str] = {}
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
        """Extend the keep-alive timeout while this node has paused reading, so that the connection is not closed as
        idle.
        """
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
        """Release this connection's share of the connection limit, and notify a request that is waiting on it.

        The connection was counted when dkv's fast HTTP handler (``dkv.api.lane``) accepted it.
        """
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
        """Answer a malformed HTTP request with status 400 and dkv's JSON error.

        aiohttp calls this method with any other ``status`` only after a bug in dkv. Such an error goes to
        ``log_exception``.
        """
        if status != web.HTTPBadRequest.status_code:
            return super().handle_error(request, status, exc, message)
        return self._on_malformed(request, exc, message or str(exc) or "unreadable")
