"""The two ends of a link, as asyncio protocols: ``Outbound`` sends frames, ``Inbound`` receives them.

A link is a TCP connection that carries frames in one direction only, from the side that connected (the *dialler*) to
the side that accepted. Invariant: the frames sent on a link arrive in order and without a gap, or the link is closed.
So a full send queue closes the link.

After the handshake the accepting side sends only acknowledgements, each a u64 count of all bytes received. It sends one
at once when it receives a ping (an empty frame of ``LINK_GROUP``). A ping may wait behind a long queue, so it also
sends one in each ping interval in which bytes arrive. The acknowledgements show the dialler that the peer is alive, and
give it the round-trip time.
"""

import asyncio
import socket
import ssl
import struct
from collections import deque
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any, Protocol, cast

from dkv.net.frames import LINK_GROUP, Frame, FrameDecoder, FrameError, encode, head_in
from dkv.net.handshake import Acceptor, Dialler, HandshakeRefused, Refusal
from dkv.net.options import Options
from dkv.runtime import linux
from dkv.runtime.clock import Clock
from dkv.runtime.connection_errors import end_connection
from dkv.runtime.tls import TlsLayer

OnFrame = Callable[[str, int, bytes], None]

RTT_WEIGHT = 0.125
"""The weight of a new sample in the smoothed round-trip time (RFC 6298 §2).

The weight applies once for each ping interval since the previous sample. So a sample counts for more on a link that is
pinged rarely.
"""

RTT_SAMPLES = 3
"""How many recent round-trip times are kept for each link.

With three, at least one of the pings has usually not waited in a queue, so the minimum shows the link's own latency.
"""

FIRST_RECORD_BYTES = 1024
LONG_WRITE_BYTES = 8 * FIRST_RECORD_BYTES
"""A write of more than this many bytes on a TLS link is split, so that it starts with a short TLS record.

The receiver can decrypt only complete records. The short record lets a follower see early that a message from its
leader is arriving. A full-size record can take half a second (with four followers sharing 1 Mbit/s), which is long
enough for the followers to start an election.
"""

ACK = struct.Struct(">Q")
PING = encode([(LINK_GROUP, b"")])
_RESETS = (ConnectionResetError, BrokenPipeError)
_NO_LINGER = struct.pack("ii", 1, 0)
_KEEPALIVE = {"idle_s": 5, "interval_s": 1, "probes": 3}
"""TCP keepalive, by which the kernel detects a vanished machine within 8 s even if this end sends nothing."""


class Owner[L: Link](Protocol):
    """The object that manages links. It is told when each is connected, authenticated and lost.

    Each call comes at most once per link, in that order, and from the event loop.
    """

    def link_made(self, link: L) -> None: ...
    def link_up(self, link: L) -> None: ...
    def link_lost(self, link: L) -> None: ...


class Link(asyncio.Protocol):
    """The base of both ends of a link: runs the handshake with its timeout, and ends the connection."""

    def __init__(self, owner: Owner[Any], handshake: Dialler | Acceptor, options: Options) -> None:
        loop = asyncio.get_running_loop()
        self.peer: str | None = None
        """The identity of the other end; None until the handshake has proven it."""
        self.ended: str | None = None
        """Why the link has ended; None while it has not."""
        self.refusal: Refusal | None = None
        """Why the handshake was refused, if either side refused it."""
        self.error: Exception | None = None
        """The error with which the transport ended, if any."""
        self.reset = False
        """Whether the other side closed or reset the connection, which hints that its process died."""
        self.closed: asyncio.Future[None] = loop.create_future()
        self.remote = "an unknown address"
        self._owner = owner
        self._handshake = handshake
        self._options = options
        self._transport: asyncio.Transport
        self._write: Callable[[bytes], None]
        """The function that writes control data: the handshake, pings and acknowledgements. Data frames do
        not use it.
        """
        self._deadline: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._write = self.writer()
        self._handshake.certificate = lambda: transport.get_extra_info("peercert")
        self.remote = "{}:{}".format(*(transport.get_extra_info("peername") or ("?", "?"))[:2])
        deadline_s = self._options.handshake_deadline_s
        self._deadline = asyncio.get_running_loop().call_later(
            deadline_s, self.abort, f"the handshake was not complete after {deadline_s:g} s"
        )
        self._owner.link_made(self)
        _configure(transport.get_extra_info("socket"))

    @property
    def tls(self) -> ssl.SSLContext | None:
        """The TLS context with which the connection was made, or None without TLS."""
        return cast(ssl.SSLContext | None, self._transport.get_extra_info("sslcontext"))

    @property
    def peer_process_id(self) -> bytes:
        return self._handshake.peer_process_id

    def writer(self) -> Callable[[bytes], None]:
        """Return the function that writes to the transport. Links with injected faults override this."""
        return self._write_if_open

    def _write_if_open(self, data: bytes | memoryview) -> None:
        """Write to the transport unless it is closing. An error closes the connection, and is never raised.

        An exception would interrupt the callers, which serve all links: the Raft loop and the ping timer.
        """
        try:
            if not self._transport.is_closing():
                self._transport.write(data)
        except Exception as error:
            end_connection(self._transport, error)

    def data_received(self, data: bytes) -> None:
        if self.ended is not None:
            return
        if self.peer is not None:
            self.received(data)
        else:
            self._shake_hands(data)

    def received(self, data: bytes) -> None:
        """Handle bytes that came after the handshake."""
        raise NotImplementedError

    def _shake_hands(self, data: bytes) -> None:
        try:
            reply = self._handshake.feed(data)
        except HandshakeRefused as refused:
            self.refusal = refused.reason
            if refused.reply:
                self._write(refused.reply)
                self.finish(str(refused))
            else:
                self.abort(str(refused))
            return
        if self._handshake.peer is not None:
            assert self._deadline is not None, "bytes came before the connection was made"
            self._deadline.cancel()
            self.peer = self._handshake.peer
            self._owner.link_up(self)
        # The owner may have refused the link in link_up, and then no WELCOME must be sent.
        if self.ended is None:
            self._write(reply)

    def eof_received(self) -> bool | None:
        # Abort, because asyncio's own close would wait for our send queue to drain to a process that may be dead.
        self.reset = self.ended is None
        self.abort("closed by the other side")
        return None

    def finish(self, why: str) -> None:
        """Half-close the connection, so that the other side reads the remaining data and then closes it.

        The caller or a timeout must limit the wait for that. A full close is not used, because closing a socket with
        unread acknowledgements causes a TCP reset, which destroys data in flight.
        """
        self.ended = self.ended or why
        if not self._transport.is_closing():
            self._transport.write_eof()

    def abort(self, why: str) -> None:
        """Close the connection at once, and drop any queued data.

        The event loop calls the owner's ``link_lost`` later. It is never called from within this method.
        """
        self.ended = self.ended or why
        self._transport.abort()

    def discard(self, why: str) -> None:
        """Like ``abort``, but also discard the data in the socket's send buffer, which the OS would otherwise still
        send.
        """
        if not self._transport.is_closing():
            with suppress(OSError):
                self._transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
        self.abort(why)

    def abort_abandoned(self, why: str) -> None:
        """Abort a connection that the event loop has abandoned, and call ``connection_lost``, since uvloop
        never will.
        """
        self.abort(why)
        self.connection_lost(None)

    def connection_lost(self, error: Exception | None) -> None:
        if self.closed.done():  # ``abort_abandoned`` has already called this method.
            return
        if self._deadline is not None:
            self._deadline.cancel()
        if self.ended is None:
            self.reset = isinstance(error, _RESETS)
            self.error = error
            self.ended = "closed" if error is None else str(error) or type(error).__name__
        self.closed.set_result(None)
        self._owner.link_lost(self)


class Outbound(Link):
    """The dialler's end of a link, which sends frames and pings. ``send`` works once ``peer`` is known."""

    def __init__(self, owner: Owner[Outbound], handshake: Dialler, options: Options, clock: Clock) -> None:
        super().__init__(owner, handshake, options)
        self.sent_bytes = 0
        self.sent_frames = 0
        self.rtt_s: float | None = None
        """The smoothed round-trip time, including the peer's event loop."""
        self.round_trips_s = deque([0.0] * RTT_SAMPLES, RTT_SAMPLES)
        """The latest round-trip times, the oldest first. A new link starts with zeros."""
        self._clock = clock
        self._hello = handshake.hello()
        self.acked_bytes = 0
        self._ack = bytearray()
        self._pinged_at: float | None = None
        """When the unanswered ping was sent; None if there is none."""
        self._ping_end_bytes = 0
        self._silent_pings = 0
        self.unmeasured_intervals = 0
        """How many ping intervals have begun since the last round trip was measured."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._write(self._hello)

    @property
    def queued_bytes(self) -> int:
        """The number of bytes that ``send`` has accepted, but that have not been passed to the operating system yet."""
        return self._transport.get_write_buffer_size()

    def send(self, frames: Sequence[Frame]) -> bool:
        """Send all frames in one write. Returns False if they are lost, in which case the link has ended."""
        assert self.peer is not None, "nothing may be sent before the handshake is complete"
        if self.ended is not None or self._transport.is_closing():
            return False
        data = encode(frames)
        if self._transport.get_write_buffer_size() + len(data) > self._options.send_queue_bytes_max:
            self.abort(f"its send queue exceeded {self._options.send_queue_bytes_max} bytes")
            return False
        if len(data) > LONG_WRITE_BYTES and self.tls is not None:
            self._write_if_open(data[:FIRST_RECORD_BYTES])
            self._write_if_open(memoryview(data)[FIRST_RECORD_BYTES:])
        else:
            self._write_if_open(data)
        self.sent_bytes += len(data)
        self.sent_frames += len(frames)
        return True

    @property
    def awaits_answer(self) -> bool:
        return self._pinged_at is not None

    def ping(self) -> None:
        """Send a ping. If the previous one is still unanswered, count this interval as silent instead.

        The link is closed after ``silent_pings_max`` silent intervals. Call this once per ping interval until the
        answer arrives.
        """
        if self.ended is not None:
            return
        if self._pinged_at is None:
            self.measure()
            return
        self._silent_pings += 1
        if self._silent_pings >= self._options.silent_pings_max:
            silent_s = self._options.silent_pings_max * self._options.ping_interval_s
            self.abort(f"no sign of life for {silent_s:g} s")

    def measure(self) -> None:
        """Send a ping to measure the round-trip time, unless an earlier ping is still unanswered."""
        if self.ended is None and self._pinged_at is None:
            self._pinged_at = self._clock.now()
            self.ask()

    def ask(self) -> None:
        """Send a ping."""
        self._write(PING)
        self.sent_bytes += len(PING)
        self._ping_end_bytes = self.sent_bytes

    def received(self, data: bytes) -> None:
        self._ack += data
        whole = len(self._ack) // ACK.size * ACK.size
        if not whole:
            return
        (acked,) = ACK.unpack_from(self._ack, whole - ACK.size)
        del self._ack[:whole]
        if not self.acked_bytes <= acked <= self.sent_bytes:
            self.abort(f"it acknowledges {acked} bytes, {self.sent_bytes} were sent")
            return
        self._silent_pings = 0
        self.acked_bytes = acked
        if self._pinged_at is not None and acked >= self._ping_end_bytes:
            self._sample(self._clock.now() - self._pinged_at)
            self._pinged_at = None

    def _sample(self, rtt_s: float) -> None:
        self.round_trips_s.append(rtt_s)
        weight = min(1.0, RTT_WEIGHT * max(1, self.unmeasured_intervals))
        self.unmeasured_intervals = 0
        self.rtt_s = rtt_s if self.rtt_s is None else self.rtt_s + weight * (rtt_s - self.rtt_s)


class Inbound(Link):
    """The acceptor's end of a link, which passes each frame of an authenticated peer to ``on_frame``, in order."""

    def __init__(self, owner: Owner[Inbound], handshake: Acceptor, options: Options, on_frame: OnFrame) -> None:
        super().__init__(owner, handshake, options)
        self.received_bytes = 0
        self.received_frames = 0
        self.on_arriving: OnFrame = lambda peer, group, head: None
        """The callback for a partly received frame, called each time more of that frame has arrived.

        It receives the peer, the frame's group, and the first bytes of the frame's body.
        """
        self._on_frame = on_frame
        self._acceptor = handshake
        self._decoder = FrameDecoder()
        self._now = asyncio.get_running_loop().time
        self._acked_at = self._now()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        layer: object = transport
        if isinstance(layer, TlsLayer):
            layer.on_partial_record = self._report_unfinished

    @property
    def wanted(self) -> str:
        """Return a log message about a node of another cluster that keeps connecting to this node.

        The message explains why that happens and how to stop it.
        """
        caller = self._acceptor.claimed
        cluster = self._acceptor.claimed_cluster
        return (
            f"{caller} of cluster {cluster} looks for a member of its own that once had this address; it stops when "
            "that one is removed there (DELETE /nodes/NAME)"
        )

    def received(self, data: bytes) -> None:
        self.received_bytes += len(data)
        try:
            frames = self._decoder.feed(data)
        except FrameError as error:
            self.abort(str(error))
            return
        self.take(frames)
        self._report_unfinished()

    def _report_unfinished(self) -> None:
        head = self._decoder.unfinished()
        if head is not None:
            self.take_part(head)

    def take_part(self, head: Frame) -> None:
        """Report that more of an incomplete frame has arrived."""
        assert self.peer is not None, "a frame began before the handshake was complete"
        self.on_arriving(self.peer, *head)

    def take(self, frames: Sequence[Frame]) -> None:
        """Deliver the newly completed frames, if there are any, and acknowledge the received bytes if an ack is due."""
        assert self.peer is not None, "frames were delivered before the handshake was complete"
        pinged = False
        for group, body in frames:
            if group == LINK_GROUP:
                pinged = True
                announced = head_in(body)
                if announced is not None:
                    self.on_arriving(self.peer, *announced)
            else:
                self.received_frames += 1
                self._on_frame(self.peer, group, body)
        now = self._now()
        if pinged or now - self._acked_at >= self._options.ping_interval_s:
            self._acked_at = now
            self._acknowledge()

    def _acknowledge(self) -> None:
        # Skip this acknowledgement if the kernel's buffer is full, so that the send queue stays bounded. The counts are
        # cumulative, so nothing is lost.
        if not self._transport.is_closing() and not self._transport.get_write_buffer_size():
            self._write(ACK.pack(self.received_bytes))


async def close_all(links: Collection[Link], deadline_s: float) -> None:
    """Close all links, after waiting up to ``deadline_s`` seconds for queued data to be sent. 0 means no waiting."""
    if not links:
        return
    closed = [link.closed for link in links]
    if deadline_s:
        for link in links:
            link.finish("this node stops")
        await asyncio.wait(closed, timeout=deadline_s)
    for link in links:
        if not link.closed.done():
            link.abort("this node stops")
    await asyncio.wait(closed)


def _configure(sock: Any) -> None:
    with suppress(OSError):  # macOS refuses options for a connection that was reset. The next read reports the reset.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        linux.keep_alive(sock, **_KEEPALIVE)
