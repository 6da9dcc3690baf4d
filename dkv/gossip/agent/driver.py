"""Connects the gossip kernel to its UDP socket, its TCP connections and the event loop's timer.

``Driver.pump`` delivers the kernel's events, sends its packets, opens its streams, and sets the timer again. All
waiting datagrams are read before a timer fires, because they may hold the acks that the timer waits for.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from dkv.gossip.agent.faulty_links import FaultyLinks
from dkv.gossip.agent.reception import CHUNK_BYTES, Reception
from dkv.gossip.agent.sockets import Sockets
from dkv.gossip.agent.views import Tally
from dkv.gossip.kernel import Kernel, KernelEvent
from dkv.gossip.memberlist.events import StreamRequest
from dkv.gossip.memberlist.profiles import Profile
from dkv.gossip.wire.limits import DATAGRAM_BYTES_MAX, BadPacket, TooLarge
from dkv.gossip.wire.messages import ErrorReply
from dkv.gossip.wire.packets import Envelope
from dkv.gossip.wire.particulars import Address
from dkv.gossip.wire.streams import StreamMessage, encode_stream
from dkv.protocol.addresses import is_wildcard
from dkv.runtime.clock import Clock

TURN_PACKETS_MAX: Final = 64
"""The most datagrams read in one turn of the event loop: a few milliseconds, so that a flood cannot starve other
work.
"""

DRAINED_PACKETS_MAX: Final = 1024
"""The most datagrams read before a timer fires. A full receive buffer of the usual size holds a few hundred."""

_MAPPED: Final = "::ffff:"
"""The prefix that a dual-stack socket puts before an IPv4 address."""


def _source(host: str, port: int) -> Address:
    return Address(host.removeprefix(_MAPPED) if "." in host else host, port)


class Datagrams:
    """Reads and writes the UDP socket, without an asyncio transport.

    A transport delivers one or a few datagrams and then lets timers run, so a member that was delayed would suspect
    others whose acks are waiting in its socket. ``take`` receives each datagram, and ``after`` is called after each
    batch.
    """

    def __init__(
        self, sock: socket.socket, tally: Tally, take: Callable[[bytes, Address], None], after: Callable[[], None]
    ) -> None:
        self._socket, self._tally, self._take, self._after = sock, tally, take, after
        self._loop: asyncio.AbstractEventLoop | None = None

    def open(self) -> None:
        """Start reading."""
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._socket, self._turn)

    def close(self) -> None:
        """Close the socket. Calling this again does nothing."""
        if self._loop is not None:
            self._loop.remove_reader(self._socket)
            self._loop = None
        self._socket.close()

    def drain(self, packets_max: int = DRAINED_PACKETS_MAX) -> None:
        """Read the waiting datagrams, up to ``packets_max``."""
        for _ in range(packets_max if self._loop is not None else 0):
            try:
                data, source = self._socket.recvfrom(DATAGRAM_BYTES_MAX)
            except OSError:  # The socket is empty, or reports that an earlier packet was not delivered.
                return
            self._tally.packets_received += 1
            self._tally.bytes_received += len(data)
            self._take(data, _source(*source[:2]))

    def send(self, data: bytes, address: Address) -> None:
        """Send a datagram. An error only counts as a lost packet: the address came from the network and may be
        invalid.
        """
        if ":" not in address.host and self._socket.family == socket.AF_INET6:
            address = Address(_MAPPED + address.host, address.port)
        try:
            self._socket.sendto(data, address)
        except OSError:
            self._tally.send_failures += 1
            return
        self._tally.packets_sent += 1
        self._tally.bytes_sent += len(data)

    def _turn(self) -> None:
        self.drain(TURN_PACKETS_MAX)
        self._after()


DIALS_MAX: Final = 64
"""The most outgoing connections at a time; others wait within their deadlines. An operator may name this many addresses
in one join.
"""


class NoAnswer(Exception):
    """A TCP request failed. The message gives the reason in words."""


class Dialling:
    """Makes the kernel's TCP requests: connects, writes the request, and reads one answer.

    ``host`` is the listening address, from which connections are made. ``get_envelope`` is a function because keys can
    be rotated. ``new_nonce`` returns 12 fresh random bytes.
    """

    def __init__(
        self,
        host: str,
        reception: Reception,
        tally: Tally,
        get_envelope: Callable[[], Envelope],
        new_nonce: Callable[[], bytes],
        links: FaultyLinks | None,
    ) -> None:
        self._source = None if is_wildcard(host) else (host, 0)
        self._reception, self._tally = reception, tally
        self._get_envelope, self._new_nonce, self._links = get_envelope, new_nonce, links
        self._room = asyncio.Semaphore(DIALS_MAX)

    async def ask(self, request: StreamRequest, timeout_s: float) -> StreamMessage:
        """Send the request and return its answer within ``timeout_s``. Raises ``NoAnswer``."""
        try:
            async with asyncio.timeout(timeout_s), self._room:
                return await self._exchange(request)
        except TimeoutError:
            raise NoAnswer("no answer in time") from None
        except OSError as error:
            raise NoAnswer(os.strerror(error.errno) if error.errno and error.errno > 0 else str(error)) from None
        except BadPacket as bad:
            self._tally.refused[bad.kind] += 1
            raise NoAnswer(f"its answer was not understood: {bad}") from None
        except TooLarge as error:
            raise NoAnswer(str(error)) from None

    async def _exchange(self, request: StreamRequest) -> StreamMessage:
        envelope = self._get_envelope()
        nonce = self._new_nonce() if envelope.keyring is not None else b""
        data = encode_stream(request.request, envelope, dialling=True, nonce=nonce)
        name = None if self._links is None else self._links.name_at(request.address)
        if self._links is not None:
            await self._links.pass_out(name, len(data))
        reader, writer = await asyncio.open_connection(*request.address, local_addr=self._source, limit=CHUNK_BYTES)
        try:
            self._tally.streams_opened += 1
            self._tally.stream_bytes_sent += len(data)
            writer.write(data)
            answer = await self._reception.read(reader, envelope, dialling=True)
            if self._links is not None:
                await self._links.pass_in(name, len(data))
            return answer
        finally:
            writer.transport.abort()


STREAMS_MAX: Final = 64
"""The most incoming connections at a time. Even a cluster of thousands has only a handful."""

Answer = Callable[[StreamMessage, Address], StreamMessage | None]
"""Takes a request and its source, and returns the answer, or None to close the connection without one."""


class Listening:
    """Serves incoming TCP requests: reads one message, writes at most one, and closes the connection.

    Beyond ``STREAMS_MAX`` connections the oldest is dropped, since a real exchange takes only milliseconds.
    ``refused(kind, source, why)`` is called for a request that is malformed, times out, or has too large an answer.
    """

    def __init__(
        self,
        reception: Reception,
        tally: Tally,
        answer: Answer,
        get_envelope: Callable[[], Envelope],
        new_nonce: Callable[[], bytes],
        refused: Callable[[str, Address, str], None],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
        timeout_s: float,
        links: FaultyLinks | None,
    ) -> None:
        self._reception, self._tally, self._answer = reception, tally, answer
        self._get_envelope, self._new_nonce, self._refused = get_envelope, new_nonce, refused
        self._spawn, self._timeout_s, self._links = spawn, timeout_s, links
        self._server: asyncio.Server | None = None
        self._writers: dict[asyncio.StreamWriter, None] = {}

    async def open(self, sock: socket.socket) -> None:
        """Start accepting connections on a bound socket, and take ownership of it."""
        self._server = await asyncio.start_server(self._arrive, sock=sock, limit=CHUNK_BYTES, backlog=STREAMS_MAX)

    def close(self) -> None:
        """Stop listening and abort all connections."""
        if self._server is not None:
            self._server.close()
        for writer in self._writers:
            writer.transport.abort()

    def _arrive(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._writers) >= STREAMS_MAX:
            oldest = next(iter(self._writers))
            del self._writers[oldest]
            oldest.transport.abort()
            self._tally.refused["busy"] += 1
        self._writers[writer] = None
        self._tally.streams_accepted += 1
        self._spawn(self._serve(reader, writer))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        source = _source(*(writer.get_extra_info("peername") or ("?", 0))[:2])
        writer.transport.set_write_buffer_limits(0)  # ``drain`` then returns only when everything is written.
        try:
            async with asyncio.timeout(self._timeout_s):
                await self._exchange(reader, writer, source)
            writer.close()
        except TimeoutError:
            self._refused("timeout", source, "no whole request, or no time to take the answer")
        except TooLarge as error:
            self._refused("answer", source, str(error))
        except OSError:
            self._tally.refused["connection"] += 1
        finally:
            self._writers.pop(writer, None)
            if not writer.is_closing():
                writer.transport.abort()

    async def _exchange(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, source: Address) -> None:
        envelope = self._get_envelope()
        name = None
        try:
            request = await self._reception.read(reader, envelope, dialling=False)
        except BadPacket as bad:
            self._refused(bad.kind, source, str(bad))
            answer: StreamMessage | None = ErrorReply(error=str(bad))  # The other side's operator sees this.
        else:
            if self._links is not None:
                name = self._links.sender_of(request, source)
                await self._links.pass_in(name, 0)
            answer = self._answer(request, source)
        if answer is None:
            return
        envelope = self._get_envelope()
        nonce = self._new_nonce() if envelope.keyring is not None else b""
        data = encode_stream(answer, envelope, dialling=False, nonce=nonce)
        if self._links is not None:
            await self._links.pass_out(name, len(data))
        self._tally.stream_bytes_sent += len(data)
        writer.write(data)
        await writer.drain()


TIMER_SLACK_S: Final = 0.0015
"""Added to each timer, because uvloop rounds to milliseconds and may fire this much too early. Without it, a third of
all timers would find nothing due.
"""

SLEEP_S_MAX: Final = 1.0
"""The longest sleep. Without this limit, a change of the clock's rate could make a timer fire much too late."""


class Driver:
    """Feeds packets, streams and time into the kernel, and carries out what the kernel returns.

    ``deliver(event, now)`` receives each event. ``settle(now)`` is called after the events, before anything is sent.
    """

    def __init__(
        self,
        kernel: Kernel,
        sockets: Sockets,
        profile: Profile,
        *,
        clock: Clock,
        tally: Tally,
        new_nonce: Callable[[], bytes],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
        deliver: Callable[[KernelEvent, float], None],
        settle: Callable[[float], None],
        refused: Callable[[str, Address, str], None],
        links: FaultyLinks | None,
    ) -> None:
        self._kernel, self._profile, self._clock, self._spawn = kernel, profile, clock, spawn
        self._deliver, self._settle, self._links = deliver, settle, links
        self._listener = sockets.tcp
        self._reception = Reception(tally)
        self._datagrams = Datagrams(sockets.udp, tally, self._arrive, self.pump)
        self._dialling = Dialling(sockets.address.host, self._reception, tally, self._envelope, new_nonce, links)
        self._listening = Listening(
            self._reception,
            tally,
            self._answer,
            self._envelope,
            new_nonce,
            refused,
            spawn,
            profile.stream_timeout_s,
            links,
        )
        self._timer: asyncio.TimerHandle | None = None
        self._wake: asyncio.Handle | None = None
        self._closed = False

    async def open(self) -> None:
        """Start listening and gossiping. Raises ``OSError``."""
        await self._listening.open(self._listener)
        self._datagrams.open()
        self.pump()

    def close(self) -> None:
        """Close all sockets without sending anything. Calling this again does nothing."""
        self._closed = True
        for handle in (self._timer, self._wake):
            if handle is not None:
                handle.cancel()
        self._datagrams.close()
        self._listening.close()
        self._listener.close()
        self._reception.close()
        if self._links is not None:
            self._links.close()

    def wake(self) -> None:
        """Schedule a ``pump``. Call this after giving the kernel a command."""
        if self._wake is None and not self._closed:
            self._wake = asyncio.get_running_loop().call_soon(self.pump)

    def pump(self) -> None:
        """Deliver the kernel's events, send its packets and requests, and set the timer."""
        if self._closed:
            return
        if self._wake is not None:
            self._wake.cancel()
            self._wake = None
        try:
            self._empty(self._clock.now())
        finally:  # Even if an event's handler raised: a member that stops responding is declared dead.
            self._set_timer()

    def _empty(self, now: float) -> None:
        while (event := self._kernel.next_event(now)) is not None:
            self._deliver(event, now)
        self._settle(now)
        if self._closed:
            return
        for data, address in self._kernel.packets_to_send(now):
            if self._links is None:
                self._datagrams.send(data, address)
            else:
                self._links.send(self._datagrams.send, data, address)
        for request in self._kernel.streams_to_open(now):
            self._spawn(self._ask(request))

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if not self._closed:
            pause_s = min(self._clock.until(self._kernel.next_timer()), SLEEP_S_MAX)
            self._timer = asyncio.get_running_loop().call_later(pause_s + TIMER_SLACK_S, self._fire)

    def _fire(self) -> None:
        self._datagrams.drain()
        if not self._closed:
            self._kernel.fire_timer(self._clock.now())
        self.pump()

    # --- datagrams ----------------------------------------------------------------------------------------------------

    def _arrive(self, data: bytes, source: Address) -> None:
        if self._links is None:
            self._take(data, source)
        else:
            self._links.receive(self._take_and_wake, data, source)

    def _take(self, data: bytes, source: Address) -> None:
        self._kernel.receive_packet(data, source, self._clock.now())

    def _take_and_wake(self, data: bytes, source: Address) -> None:
        if not self._closed:
            self._take(data, source)
            self.wake()

    # --- streams ------------------------------------------------------------------------------------------------------

    def _envelope(self) -> Envelope:
        return self._kernel.swim.envelope

    def _answer(self, request: StreamMessage, source: Address) -> StreamMessage | None:
        answer = self._kernel.receive_stream(request, source, self._clock.now())
        self.wake()
        return answer

    async def _ask(self, request: StreamRequest) -> None:
        timeout_s = min(self._clock.until(request.deadline), self._profile.stream_timeout_s)
        try:
            answer = await self._dialling.ask(request, timeout_s)
        except NoAnswer as error:
            report: Callable[[float], None] = partial(self._kernel.stream_failed, request.stream, str(error))
        else:
            report = partial(self._kernel.stream_done, request.stream, answer)
        report(self._clock.now())
        self.wake()
