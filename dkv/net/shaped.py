"""The two ends of a link with injected network faults (``LinkFaults``), for tests.

Everything sent or received passes through a *shaper*: a queue for one direction that applies the faults. A shaper is
*straight* while it has no effect, and *cut* while it lets nothing through.

Messages pass a shaper one by one, so each can be lost, duplicated or reordered. Pings and acknowledgements can be lost
too, so unanswered pings are repeated. Handshakes are only delayed. A link asks ``LinkFaults.name_of`` for each
message's type. While a large message waits for bandwidth, its link sends keep-alives, which simulate the bytes that
would keep arriving on a real link.

Data waits in the queue while a link is cut. The usual limits on the send queue and on unanswered pings still apply. So
a cut of less than ``silent_pings_max`` ping intervals loses nothing, and a longer one closes the link.

A cut also hides the end of a connection. While sending is cut, the other side is not notified when this side closes the
link. While receiving is cut, this side does not read its socket, so it sees neither incoming data nor the end of the
stream.
"""

import asyncio
import sys
from collections.abc import Callable, Sequence
from functools import partial

from dkv.faults.links import Direction, LinkFaults, name_in
from dkv.faults.pipe import Kind
from dkv.net.frames import Frame, announcement, encode
from dkv.net.handshake import Acceptor, Dialler
from dkv.net.links import ACK, PING, Inbound, Link, OnFrame, Outbound, Owner
from dkv.net.options import Options
from dkv.runtime.clock import Clock
from dkv.runtime.connection_errors import contained

READ_AHEAD_BYTES = 8 * 1024 * 1024
"""How many received bytes a link with injected delays may queue before it stops reading from its socket.

TCP then holds back the rest. The value equals Raft's default window of unacknowledged entries (``window_bytes``).
"""

_FRAME_BYTES = 12
"""The size of a frame's header."""


class Shapers:
    """The two delay queues (``Shaper``) that inject faults into the sending and receiving direction of one link."""

    def __init__(self, faults: LinkFaults, peer: str, changed: Callable[[], None]) -> None:
        """Create the two delay queues for the node with the identity ``peer``.

        ``changed`` is called whenever the fault rules have changed.
        """
        self.name = name_in(peer)
        self.send = faults.shaper(self.name, Direction.SEND)
        self.receive = faults.shaper(self.name, Direction.RECEIVE)
        self._faults = faults
        self._changed = changed
        faults.watch(changed)

    def close(self) -> None:
        self._faults.unwatch(self._changed)
        self._faults.close_shaper(self.send)
        self._faults.close_shaper(self.receive)


class _Shaped(Link):
    """The base class of both ends of a link with injected faults.

    ``_shapers`` holds the delay queues. It is None before the peer is known, and after the link has ended.
    """

    _faults: LinkFaults
    _shapers: Shapers | None = None
    _paused = False
    _gone = False
    """Whether this link must no longer write to its transport.

    This happens in two ways. The transport has closed, but an injected delay is holding back that notification. Or the
    link was aborted during an injected network cut, and its transport is only kept open until the cut ends.
    """

    _finished = False
    """Whether this end has half-closed the connection. Messages that were still in the shaper are lost."""

    def _open_shapers(self, peer: str) -> Shapers:
        self._shapers = Shapers(self._faults, peer, self._update_reading)
        asyncio.get_running_loop().call_soon(
            self._update_reading
        )  # uvloop begins to read only after ``connection_made``
        return self._shapers

    def _close_shapers(self) -> Shapers | None:
        shapers, self._shapers = self._shapers, None
        if shapers is not None:
            shapers.close()
        return shapers

    def _update_reading(self) -> None:
        """Pause or resume reading from the socket.

        Reading is paused while an injected fault blocks the receiving direction, or while too much received data is
        queued.
        """
        shapers = self._shapers
        if shapers is None or self._transport.is_closing():
            return
        pause = shapers.receive.is_cut or shapers.receive.waiting_bytes > READ_AHEAD_BYTES
        if pause != self._paused:
            self._paused = pause
            self._transport.pause_reading() if pause else self._transport.resume_reading()

    def _arrive(self, call: Callable[[], object], size_bytes: int, kind: Kind, name: str = "") -> None:
        """Queue received data behind the injected faults. ``call`` delivers the data, and is run when its delay is
        over.
        """
        if self._shapers is not None:
            self._shapers.receive.put(partial(self._take_out, call), size_bytes, kind, name)
            self._update_reading()

    def _take_out(self, call: Callable[[], object]) -> None:
        with contained(self._transport):
            call()
        self._update_reading()

    def _wire(self, data: bytes) -> None:
        if not self._gone and not self._finished:
            self._write_if_open(data)

    def writer(self) -> Callable[[bytes], None]:
        return self._write_stream

    def _write_stream(self, data: bytes) -> None:
        if self._shapers is None:
            self._wire(data)
        else:
            self._shapers.send.put(partial(self._wire, data), len(data), Kind.STREAM)

    # ---- closing

    def eof_received(self) -> bool | None:
        if self._shapers is None or self._shapers.receive.is_straight:
            return super().eof_received()
        self._shapers.receive.put(super().eof_received, 0, Kind.STREAM)
        return True  # Keep the transport open: data that came before the end are still in the shaper.

    def connection_lost(self, error: Exception | None) -> None:
        if self._shapers is not None and self.ended is None and not self._shapers.receive.is_straight:
            self._gone = True
            self._shapers.receive.put(partial(self._lose, error), 0, Kind.STREAM)
        else:
            self._lose(error)

    def _lose(self, error: Exception | None) -> None:
        self._close_shapers()
        super().connection_lost(error)

    def finish(self, why: str) -> None:
        if self._shapers is None or self._shapers.send.is_straight:
            self._finished = True
            super().finish(why)
        else:
            self.ended = self.ended or why
            self._shapers.send.put(self._finish_stream, 0, Kind.STREAM)

    def _finish_stream(self) -> None:
        if not self._gone and not self._transport.is_closing():
            self._finished = True
            super().finish("")

    def abort(self, why: str) -> None:
        shapers = self._close_shapers()
        if shapers is None and self._gone:
            return  # The link has ended already.
        if shapers is not None and (self._gone or shapers.send.is_cut):
            self.ended = self.ended or why
            if not self._gone:
                self._gone = True
                if not self._paused and not self._transport.is_closing():
                    self._transport.pause_reading()
                self._faults.close_when_healed(shapers.name, self._transport)
            asyncio.get_running_loop().call_soon(self.connection_lost, None)
        else:
            super().abort(why)


class ShapedOutbound(_Shaped, Outbound):
    """``Outbound`` with injected faults."""

    def __init__(
        self,
        owner: Owner[Outbound],
        handshake: Dialler,
        options: Options,
        clock: Clock,
        faults: LinkFaults,
        peer: str,
    ) -> None:
        super().__init__(owner, handshake, options, clock)
        self._faults = faults
        self._expected = peer
        self._ack_bytes = 0
        """The number of bytes received so far of an acknowledgement that has arrived only in part."""

    def writer(self) -> Callable[[bytes], None]:
        self._open_shapers(self._expected)
        return super().writer()

    @property
    def queued_bytes(self) -> int:
        held = self._shapers.send.waiting_bytes if self._shapers is not None else 0
        return super().queued_bytes + held

    def send(self, frames: Sequence[Frame]) -> bool:
        if self._shapers is None or self._shapers.send.is_straight:
            return super().send(frames)
        if self.ended is not None or self._transport.is_closing():
            return False
        size_bytes = sum(len(body) + _FRAME_BYTES for _, body in frames)
        if self.queued_bytes + size_bytes > self._options.send_queue_bytes_max:
            self.abort(f"its send queue exceeded {self._options.send_queue_bytes_max} bytes")
            return False
        for frame in frames:
            name = self._faults.name_of(frame[1])
            announce = partial(self._write_sign, encode([announcement(frame)]))
            rest_bytes = self._shapers.send.put_leading_parts(announce, len(frame[1]) + _FRAME_BYTES)
            self._shapers.send.put(partial(self._write_frame, frame), rest_bytes, Kind.MESSAGE, name)
        return True

    def _write_frame(self, frame: Frame) -> None:
        data = encode([frame])
        self._wire(data)
        self.sent_bytes += len(data)
        self.sent_frames += 1

    def measure(self) -> None:
        if self._pinged_at is None:
            self._ping_end_bytes = sys.maxsize  # No acknowledgement can answer the ping until it has left the shaper.
        super().measure()

    def ping(self) -> None:
        asked = self._pinged_at is not None
        super().ping()
        if asked and self.ended is None:
            self.ask()  # Repeat the ping, since it or its answer may be lost.

    def ask(self) -> None:
        assert self._shapers is not None, "a ping on a link that has ended"
        self._shapers.send.put(self._write_ping, len(PING), Kind.SIGN)

    def _write_sign(self, ping: bytes) -> None:
        """Write a keep-alive ping to the socket. The peer acknowledges it, but no round-trip time is measured."""
        self._wire(ping)
        self.sent_bytes += len(ping)

    def _write_ping(self) -> None:
        self._write_sign(PING)
        self._ping_end_bytes = min(self._ping_end_bytes, self.sent_bytes)

    def data_received(self, data: bytes) -> None:
        if self._shapers is None or self._shapers.receive.is_straight:
            super().data_received(data)
            return
        kind = Kind.STREAM
        if self.peer is not None:
            # Mark the data as losable (SIGN) only if they are whole acknowledgements. Losing part of one would corrupt
            # the stream.
            before, self._ack_bytes = self._ack_bytes, (self._ack_bytes + len(data)) % ACK.size
            kind = Kind.SIGN if not before and not self._ack_bytes else Kind.STREAM
        self._arrive(partial(super().data_received, data), len(data), kind)


class ShapedInbound(_Shaped, Inbound):
    """``Inbound`` with injected faults.

    The faults apply as soon as the other side has stated its identity in the handshake, even before it has proven it.
    """

    def __init__(
        self,
        owner: Owner[Inbound],
        handshake: Acceptor,
        options: Options,
        on_frame: OnFrame,
        faults: LinkFaults,
    ) -> None:
        super().__init__(owner, handshake, options, on_frame)
        self._faults = faults

    def _write_stream(self, data: bytes) -> None:
        if self._shapers is None and self.ended is None and self._acceptor.claimed:
            # This is the answer to HELLO. HELLO bypassed the receiving shaper, because the peer was not known yet. So
            # the answer goes through that shaper instead, to get the delay that HELLO missed.
            shapers = self._open_shapers(self._acceptor.claimed)
            shapers.receive.put(partial(super()._write_stream, data), len(data), Kind.STREAM)
        else:
            super()._write_stream(data)

    def _acknowledge(self) -> None:
        if self._shapers is None or self._shapers.send.is_straight:
            super()._acknowledge()
        else:
            self._shapers.send.put(partial(self._wire, ACK.pack(self.received_bytes)), ACK.size, Kind.SIGN)

    def data_received(self, data: bytes) -> None:
        if self.peer is not None:  # After the handshake, faults apply to whole frames: see ``take``.
            if self.ended is None:
                self.received(data)
        elif self._shapers is None or self._shapers.receive.is_straight:
            super().data_received(data)
        else:
            self._arrive(partial(super().data_received, data), len(data), Kind.STREAM)

    def take_part(self, head: Frame) -> None:
        if self._shapers is None or self._shapers.receive.is_straight:
            super().take_part(head)
        else:
            self._arrive(partial(super().take_part, head), 0, Kind.SIGN)

    def take(self, frames: Sequence[Frame]) -> None:
        if self._shapers is None or self._shapers.receive.is_straight:
            super().take(frames)
            return
        shaper = self._shapers.receive
        if not frames:
            self._arrive(partial(super().take, ()), 0, Kind.SIGN)
        for frame in frames:
            name = self._faults.name_of(frame[1])
            announce = partial(super().take, [announcement(frame)])
            rest_bytes = shaper.put_leading_parts(announce, len(frame[1]) + _FRAME_BYTES)
            self._arrive(partial(super().take, [frame]), rest_bytes, Kind.MESSAGE, name)
