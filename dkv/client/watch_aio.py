"""A watch as an asynchronous iterator: ``watching`` decides, this file connects, reads and waits."""

from __future__ import annotations

import asyncio
import ssl
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from types import TracebackType

import aiohttp
from aiohttp.client_proto import ResponseHandler

from dkv.client.dialling import url_of
from dkv.client.pool_aio import CONNECTIONS_MAX
from dkv.client.protocol import REPLY_BYTES_MAX, Reply
from dkv.client.steps import CONNECT_TIMEOUT_S, Raise, Wait
from dkv.client.watching import BrokenStream, Connect, StreamReader, WatchEvent, Watching, not_streaming
from dkv.errors import DkvError, WrongCluster


class _AbortingHandler(ResponseHandler):
    """A connection that is closed at once. asyncio's orderly end of TLS waits up to 30 s for the node's answer, and
    aiohttp forgets the connection meanwhile, so its socket would outlive the client and the loop."""

    def close(self) -> None:
        self.abort()


def http_session(tls: ssl.SSLContext | None, make_socket: aiohttp.SocketFactoryType) -> aiohttp.ClientSession:
    """The connections of the running loop's watches. aiohttp has no public way to either of the two settings."""
    connector = aiohttp.TCPConnector(limit=CONNECTIONS_MAX, socket_factory=make_socket, ssl=tls or True)
    handler: type[ResponseHandler] = _AbortingHandler
    connector._factory = partial(handler, loop=asyncio.get_running_loop())
    session = aiohttp.ClientSession(connector=connector, cookie_jar=aiohttp.DummyCookieJar())
    session._retry_connection = False  # Retrying is ours.
    return session


class AsyncWatch:
    """As ``watch_sync.Watch``. It connects when it is entered (``async with``), or asked for the first event."""

    def __init__(
        self,
        watching: Watching,
        lock: threading.Lock,
        clock: Callable[[], float],
        connected: Callable[[], Awaitable[aiohttp.ClientSession]],
        tls: ssl.SSLContext | None = None,
    ) -> None:
        """``connected`` has the connections of the running event loop."""
        self._watching, self._lock, self._clock, self._connected = watching, lock, clock, connected
        self._response: aiohttp.ClientResponse | None = None
        self._reader = StreamReader()
        self._told: deque[tuple[str, WatchEvent | None]] = deque()
        self._is_closed, self._tls = False, tls

    @property
    def token(self) -> str:
        """Where this watch stands: behind the last event that was taken."""
        return self._watching.token

    @property
    def trouble(self) -> DkvError | None:
        """Why this watch may be behind, while its reader has been trying for seconds to find a node that serves it."""
        with self._lock:
            return self._watching.trouble(self._clock())

    def __aiter__(self) -> AsyncWatch:
        return self

    async def __anext__(self) -> WatchEvent:
        while not self._is_closed:
            while self._told:
                self._watching.token, event = self._told.popleft()
                if event is not None:
                    return event
            if self._response is None:
                await self._connect()
            else:
                await self._read(self._response)
        raise StopAsyncIteration

    async def aclose(self) -> None:
        """End it, also for a task that waits for the next event. Idempotent."""
        self._is_closed = True
        self._drop()

    async def __aenter__(self) -> AsyncWatch:
        try:
            await self._connect()
        except BaseException:  # No ``__aexit__`` follows.
            self._drop()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()

    async def _connect(self) -> None:
        """Until a node streams, or ``aclose``."""
        while self._response is None and not self._is_closed:
            with self._lock:
                step = self._watching.next_step(self._clock())
            if isinstance(step, Raise):
                raise step.error
            if isinstance(step, Wait):
                await asyncio.sleep(step.seconds)
            else:
                await self._ask(step)
            if self._is_closed:  # by another task, while this one connected
                self._drop()
            # A watch has begun only once it has a place. Without one it would come back "from now on", behind a gap.
            while self._response is not None and not self.token and not self._told:
                await self._read(self._response)
        if self._told and self._told[0][1] is None:
            self._watching.token = self._told.popleft()[0]

    async def _ask(self, connect: Connect) -> None:
        try:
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
                self._told += self._reader.feed(data)
            else:
                self._break(None)
        except (aiohttp.ClientError, OSError, ValueError, BrokenStream) as error:
            self._break(error)

    def _break(self, error: Exception | None) -> None:
        self._drop()
        reason = self._reader.end if error is None else str(error) or type(error).__name__
        with self._lock:
            self._watching.broke(reason, self._clock())

    def _drop(self) -> None:
        response, self._response = self._response, None
        if response is not None:
            response.close()
