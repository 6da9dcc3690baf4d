"""The connections, queues and waits that an ``AsyncClient`` keeps for each event loop that uses it."""

import asyncio
import socket
import ssl
from collections.abc import AsyncGenerator, Callable
from functools import partial
from weakref import WeakSet

from aiohappyeyeballs import AddrInfoType

from dkv.client import forks
from dkv.client.kernel.admission import Admission, Queue, Ticket
from dkv.client.loop_pauses import LoopPauses
from dkv.client.open_waits import Waits
from dkv.client.transport.connection_aio import wake
from dkv.client.transport.pool_aio import Pool
from dkv.client.transport.stream_aio import Stream


class LoopResources:
    """An ``AsyncClient``'s connections, queues and open waits in one event loop.

    They are closed automatically when the loop ends, by the async generator ``end``.
    """

    def __init__(self, tls: ssl.SSLContext | None, clock: Callable[[], float], is_direct: Callable[[], bool]) -> None:
        self._clock = clock
        self._arrivals: list[tuple[Ticket, asyncio.Future[None]]] = []
        """The calls that were queued by the client's concurrency limit during the current pass of the event loop."""
        self._sleepers: dict[Ticket, set[asyncio.Future[None]]] = {}
        """For each call that the client's concurrency limit has queued, the timer set that holds its wake-up future.

        The set comes from ``Pool.wake_after``, and fires at the call's deadline. Removing the future from it cancels
        that timeout.
        """
        self.pauses = LoopPauses()
        self._streams: WeakSet[Stream] = WeakSet()
        self._process = forks.current()
        self.pool = Pool(tls, self._make_socket, is_direct)
        self.dialler = self.pool.dialler
        self.admission = Admission()
        self.waits = Waits()
        self.probes: set[asyncio.Task[None]] = set()
        self.end = self._closing_with_the_loop()

    async def sleep(self, seconds: float) -> None:
        """Sleep between two polls for a key or a lock.

        If very many such sleeps end at once, they are woken over several passes of the event loop.
        """
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.pool.wake_after(seconds, woken)
        await woken

    async def wait_for_admission(self, queue: Queue, timeout_s: float) -> float:
        """Wait until the client's concurrency limit lets a call start, and return the call's deadline. Raises
        ``Timeout``.

        The timeout starts only in the event loop's next pass. A large ``gather`` starts all its calls in one pass. That
        pass may take seconds, during which nothing can be sent.
        """
        loop = asyncio.get_running_loop()
        admitted: asyncio.Future[None] = loop.create_future()
        ticket = Ticket(self._clock(), timeout_s, partial(wake, admitted))
        queue.waiting.append(ticket)
        if not self._arrivals:
            loop.call_soon(self._start_timeouts)
        self._arrivals.append((ticket, admitted))
        try:
            await admitted
            if not ticket.is_admitted:
                raise queue.refusal()
        except BaseException:
            queue.withdraw(ticket, self._clock())
            raise
        finally:
            self._sleepers.pop(ticket, set()).discard(admitted)
        return ticket.deadline

    def _start_timeouts(self) -> None:
        for ticket, admitted in self._arrivals:
            now = self._clock()
            ticket.restart(now)
            if not admitted.done():
                self._sleepers[ticket] = self.pool.wake_after(ticket.deadline - now, admitted)
        self._arrivals.clear()

    def stream(self) -> Stream:
        """Make a stream for a watch. It is closed with the other connections."""
        self._streams.add(stream := Stream())
        return stream

    async def _closing_with_the_loop(self) -> AsyncGenerator[None]:
        """An async generator whose only purpose is to close the connections when the event loop ends.

        This works because ``asyncio.run`` finalises all started async generators before it closes the loop.
        """
        try:
            yield
        finally:
            if self._process.is_current:
                await self._close()

    async def _close(self) -> None:
        """Close the connection pool and the watches.

        Both close their sockets before they await anything, so no socket stays open if this method is cancelled.
        """
        for task in self.probes:
            if not task.get_loop().is_closed():
                task.cancel()
        for stream in list(self._streams):
            stream.close()
        await self.pool.close()

    def _make_socket(self, address: AddrInfoType) -> socket.socket:
        made = socket.socket(*address[:3])
        forks.current().disconnect_in_children(made)
        return made
