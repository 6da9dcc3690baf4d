"""A watch as an asynchronous iterator. ``Watching`` makes the decisions; this module connects, reads and waits."""

from __future__ import annotations

import asyncio
import socket
import ssl
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from types import TracebackType
from typing import Any

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from aiohttp.client_proto import ResponseHandler

from dkv.client.requests.protocol import REPLY_BYTES_MAX, Reply
from dkv.client.requests.steps import CONNECT_TIMEOUT_S, Raise, Wait
from dkv.client.transport import lookups
from dkv.client.transport.dialling import is_refused, url_of
from dkv.client.transport.pacing import AsyncTurns, NoTurn, check_spare_files
from dkv.client.watches.watching import (
    ATTEMPT_S,
    BrokenStream,
    Connect,
    StreamReader,
    WatchEvent,
    Watching,
    not_streaming,
)
from dkv.errors import DkvError, WrongCluster


class _AbortingHandler(ResponseHandler):
    """A connection that aborts instead of closing gracefully.

    asyncio's shutdown of TLS waits up to 30 s for the node, and aiohttp forgets the connection meanwhile. Its socket
    would then outlive the client and the loop. aiohttp's own ``abort`` does not tell the response's reader, so a watch
    would not notice that its client was closed.
    """

    def abort(self) -> None:
        if self.transport is not None:
            self.transport.abort()

    def close(self) -> None:
        self.abort()


class _Resolver(AbstractResolver):
    """Lets aiohttp use ``lookups``. Its own resolver needs a thread of the loop's executor."""

    async def resolve(self, host: str, port: int = 0, family: int = socket.AF_INET) -> list[ResolveResult]:
        return [
            ResolveResult(hostname=host, host=address[0], port=port, family=kind, proto=protocol, flags=0)
            for kind, _, protocol, _, address in await lookups.resolve_async(host, port, None)
        ]

    async def close(self) -> None:
        """Do nothing, as there is nothing to release."""


def http_session(tls: ssl.SSLContext | None, make_socket: aiohttp.SocketFactoryType) -> aiohttp.ClientSession:
    """Create the HTTP session for the running loop's watches, without a limit on its connections.

    aiohttp has no public interface for the two private attributes that are set below.
    """
    connector = aiohttp.TCPConnector(
        limit=0, socket_factory=make_socket, ssl=tls or True, resolver=_Resolver(), use_dns_cache=False
    )
    handler: type[ResponseHandler] = _AbortingHandler
    connector._factory = partial(handler, loop=asyncio.get_running_loop())
    session = aiohttp.ClientSession(connector=connector, cookie_jar=aiohttp.DummyCookieJar())
    session._retry_connection = False  # ``Watching`` decides about retries.
    return session


class AsyncWatch:
    """The asynchronous form of ``watch_sync.Watch``. It connects at ``async with``, or at the first read.

    Each step (a pause, an attempt to connect, a read) runs in a task that continues if the reader is cancelled. So a
    reader that polls with ``asyncio.wait_for`` does not restart the step's timeout, and a dead node is still detected.
    """

    def __init__(
        self,
        watching: Watching,
        lock: threading.RLock,
        clock: Callable[[], float],
        connected: Callable[[], Awaitable[aiohttp.ClientSession]],
        tls: ssl.SSLContext | None,
        on_data: Callable[[], Awaitable[None]],
        turns: Callable[[str], Awaitable[AsyncTurns]],
    ) -> None:
        """``connected`` returns the running loop's HTTP session, and ``turns`` that loop's turns to dial a node.

        ``on_data`` is awaited whenever data has arrived.
        """
        self._on_data, self._turns = on_data, turns
        self._step: asyncio.Task[None] | None = None
        self._watching, self._lock, self._clock, self._connected = watching, lock, clock, connected
        self._response: aiohttp.ClientResponse | None = None
        self._reading = asyncio.Lock()
        self._reader = StreamReader()
        self._received: deque[tuple[str, WatchEvent | None]] = deque()
        self._is_closed, self._tls = False, tls

    @property
    def token(self) -> str:
        """The token from which a new watch would resume: just after the last event that was returned."""
        return self._watching.token

    @property
    def trouble(self) -> DkvError | None:
        """The last error, if the watch has been failing for seconds and may be behind; otherwise None."""
        with self._lock:
            return self._watching.trouble(self._clock())

    def __aiter__(self) -> AsyncWatch:
        return self

    async def __anext__(self) -> WatchEvent:
        while not self._is_closed:
            while self._received:
                self._watching.token, event = self._received.popleft()
                if event is not None:
                    return event
            async with self._reading:
                if self._received or self._is_closed:  # Another task has been here meanwhile.
                    continue
                if self._step is not None:
                    await self._finish_step()
                elif self._response is None:
                    await self._connect()
                else:
                    await self._take_step(self._read(self._response))
        raise StopAsyncIteration

    async def aclose(self) -> None:
        """End the watch, even while a task waits for the next event. Idempotent."""
        self._is_closed = True
        await self._stop()

    async def __aenter__(self) -> AsyncWatch:
        try:
            async with self._reading:
                await self._connect()
        except BaseException:  # No ``__aexit__`` follows.
            await self._stop()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()

    async def _stop(self) -> None:
        step, self._step = self._step, None
        self._drop()
        if step is not None and not step.get_loop().is_closed() and step.cancel():
            await asyncio.wait([step])

    async def _take_step(self, step: Coroutine[Any, Any, None]) -> None:
        self._step = asyncio.create_task(step)
        self._step.add_done_callback(lambda task: task.cancelled() or task.exception())  # Mark any error as retrieved.
        await self._finish_step()

    async def _finish_step(self) -> None:
        step = self._step
        if step is not None:
            if not step.done():
                await asyncio.wait([step])
            self._step = None
            if not step.cancelled():
                step.result()

    async def _connect(self) -> None:
        """Try nodes until one streams, or the watch is closed."""
        await self._finish_step()
        while self._response is None and not self._is_closed:
            with self._lock:
                step = self._watching.next_step(self._clock())
            if isinstance(step, Raise):
                raise step.error
            if isinstance(step, Wait):
                await self._take_step(asyncio.sleep(step.seconds))
            else:
                await self._take_step(self._ask_in_turn(step))
            if self._is_closed:  # Another task closed it meanwhile.
                self._drop()
            # Wait for the first token. Without one, a reconnect would start "from now on" and miss changes.
            while self._response is not None and not self.token and not self._received:
                await self._take_step(self._read(self._response))
        if self._received and self._received[0][1] is None:
            self._watching.token = self._received.popleft()[0]

    async def _ask_in_turn(self, connect: Connect) -> None:
        turns = await self._turns(connect.node)
        began_at = await turns.take(max(connect.timeout_s, ATTEMPT_S))
        is_moving = self._watching.queued(self._clock())
        if began_at is None:
            if not is_moving:
                self._break(NoTurn())
            return
        if self._watching.should_choose_again(self._clock()):
            turns.give_back(began_at, has_dialled=False)
            return
        try:
            await self._ask(connect)
        finally:
            turns.give_back(began_at)

    async def _ask(self, connect: Connect) -> None:
        try:
            check_spare_files(self._watching.watches_of_client())
            async with asyncio.timeout(connect.timeout_s):
                http = await self._connected()
                response = await http.get(
                    url_of(connect.node, connect.path, self._tls),
                    headers=connect.headers,
                    timeout=aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT_S),
                    allow_redirects=False,
                )
                headers = {name.lower(): value for name, value in response.headers.items()}
                if response.status == 200 and response.content_type == "text/event-stream":
                    self._response, self._reader = response, StreamReader()
                    with self._lock:
                        self._watching.opened(self._clock(), headers)
                    return
                async with response:
                    reply = Reply(response.status, headers, await response.content.read(REPLY_BYTES_MAX))
        except (aiohttp.ClientError, OSError, ValueError, WrongCluster) as error:
            self._break(error)
            return
        if reply.status < 300:
            raise not_streaming(reply, connect.node)
        with self._lock:
            refusal = self._watching.refused(reply, self._clock())
        if refusal is not None:
            raise refusal

    async def _read(self, response: aiohttp.ClientResponse) -> None:
        try:
            async with asyncio.timeout(self._watching.silence_s):
                data = await response.content.readany()
            if data:
                self._received += self._reader.feed(data)
                await self._on_data()
            else:
                self._break(None)
        except (aiohttp.ClientError, OSError, ValueError, BrokenStream) as error:
            self._break(error)

    def _break(self, error: Exception | None) -> None:
        self._drop()
        reason = self._reader.end if error is None else str(error) or type(error).__name__
        with self._lock:
            self._watching.broke(reason, self._clock(), is_refused=is_refused(error))

    def _drop(self) -> None:
        response, self._response = self._response, None
        if response is not None:
            response.close()
