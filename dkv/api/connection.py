"""One client connection that aiohttp serves, with our words for those who do not speak HTTP; and how many there may be.

It began in the lane (``dkv.api.lane``), which took its place.
"""

from __future__ import annotations

import asyncio
import resource
from collections.abc import Callable
from typing import Any, Final, cast

from aiohttp import web

DESCRIPTORS_RESERVED: Final = 256
"""For the log, checkpoints and links to peers: clients must not be able to take the last file descriptor. Strangers at
the other doors may hold up to 192. Where there are few, half of them."""

MalformedHandler = Callable[[web.BaseRequest, BaseException | None, str], web.StreamResponse]


def descriptors_for_clients() -> int:
    """How many of this process's file descriptors they may take; 0: there is no limit."""
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if descriptors == resource.RLIM_INFINITY:
        return 0
    return descriptors - min(DESCRIPTORS_RESERVED, descriptors // 2)


class Places:
    """Open connections, against their limit; and those of watchers, which have one of their own."""

    def __init__(self, connections_max: int, watchers_max: int = 0) -> None:
        self._descriptors = descriptors_for_clients() or connections_max + watchers_max
        self.limit = min(connections_max, self._descriptors)
        self.watchers_limit = min(watchers_max, self._descriptors * 3 // 4)
        """Where there are few descriptors, a quarter of them is left to those who ask for something."""
        self.taken = 0
        self.watching = 0

    def take(self) -> bool:
        """Whether there was one; each call is followed by one ``free``, also where there was none."""
        self.taken += 1
        return self.taken <= self.limit and self.taken + self.watching <= self._descriptors

    def free(self) -> None:
        self.taken -= 1
        assert self.taken >= 0, "a connection was lost twice"


def pass_eof_on(transport: asyncio.Transport) -> None:
    """Tell the connection's new protocol that the client has closed its side. The transport says so only once."""
    if not transport.is_closing() and not cast(asyncio.Protocol, transport.get_protocol()).eof_received():
        transport.close()


class Connection(web.RequestHandler):
    """Answers garbage in our envelope instead of in plain text, and does not log a traceback for it. A client
    that closes its side (``has_ended``) still gets its replies, where aiohttp would close at once."""

    __slots__ = ("_answered", "_on_malformed", "_places", "has_ended")

    def __init__(self, server: web.Server, *, places: Places, on_malformed: MalformedHandler, **options: Any) -> None:
        super().__init__(server, **options)
        self._places = places
        self._on_malformed = on_malformed
        self._answered = 0
        self.has_ended = False

    def eof_received(self) -> bool:  # type: ignore[override]
        """Whether the connection stays open for replies. A body that is not whole by now never will be."""
        self.has_ended = True
        if not (self._reading_paused or self._buffer_paused):  # Else the parser may still hold the rest.
            request = self._current_request
            body = self._messages[-1][1] if self._messages else None if request is None else request.content
            if body is not None and not body.is_eof():
                body.set_exception(web.RequestPayloadError("the connection ended before the body did"))
        return self._answered < self._request_count

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        """Called by aiohttp to send each reply."""
        sent = await super().finish_response(request, resp, start_time)
        self._answered += 1
        if self.has_ended and self._answered == self._request_count:
            self.close()
        return sent

    def give_away(self) -> asyncio.Transport:
        """The connection has another purpose from here on: aiohttp takes it for ended."""
        transport, self.transport = self.transport, None
        assert transport is not None, "a connection that was lost is given to nobody"
        self.connection_lost(None)
        return transport

    def connection_lost(self, exc: BaseException | None) -> None:
        """The place that the lane took is free again."""
        self._places.free()
        super().connection_lost(exc)

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Called by aiohttp for bytes that are no HTTP request (400); anything else would be a bug of ours."""
        if status != web.HTTPBadRequest.status_code:
            return super().handle_error(request, status, exc, message)
        return self._on_malformed(request, exc, message or str(exc) or "unreadable")

    def log_exception(self, *args: Any, **fields: Any) -> None:
        """Bodies that turn out mis-framed after we have answered are the client's fault, and no news."""
        if not isinstance(fields.get("exc_info"), web.RequestPayloadError):
            super().log_exception(*args, **fields)
