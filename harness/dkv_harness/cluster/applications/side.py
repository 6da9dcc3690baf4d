"""``Side`` is one of the two sockets of a proxied connection, with the queue of data to be written to it."""

import asyncio
import math
import socket
import struct
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from typing import cast

from dkv_harness.cluster.applications.faults import LinkFaults

HELD_BYTES_MAX = 4 << 20
"""The maximum number of bytes queued for one socket before the proxy stops reading from the sender.

It equals Linux's limit for a TCP send buffer.
"""
_NO_LINGER = struct.pack("ii", 1, 0)


class End(Enum):
    """The ways in which a byte stream can end.

    On a cut or delayed link, the end of a stream is queued and delivered late, just like data.
    """

    EOF = auto()
    """A half-close: the sender has finished sending, but can still receive."""
    CLOSE = auto()
    RESET = auto()


class Side(asyncio.Protocol):
    """One socket of a proxied connection. It reports received data, and writes data when the link's faults allow.

    ``on_eof`` returns whether the socket stays open for writing. ``peer`` is the connection's other socket. Reading
    from ``peer`` is paused while too much data is queued for this socket.
    """

    peer: Side

    def __init__(
        self,
        faults: LinkFaults,
        on_data: Callable[[bytes], None],
        on_lost: Callable[[End], None],
        on_eof: Callable[[], bool] = lambda: False,
    ) -> None:
        self._faults = faults
        self._on_data = on_data
        self._on_lost = on_lost
        self._on_eof = on_eof
        self._transport: asyncio.Transport | None = None
        self._held: deque[tuple[float, bytes | End]] = deque()
        self._held_bytes = 0
        self._timer: asyncio.TimerHandle | None = None
        self._is_socket_full = False
        self._is_reading = True
        self.is_lost = False

    def send(self, item: bytes | End) -> None:
        if self.is_lost:
            return
        self._held.append((time.monotonic(), item))
        if isinstance(item, bytes):
            self._held_bytes += len(item)
        self.flush()

    def flush(self) -> None:
        """Write all queued data whose delay has passed to the socket. Call this whenever the link's faults change."""
        self._cancel_timer()
        while self._held and self._transport is not None:
            sent_s, item = self._held[0]
            if wait_s := self._faults.wait_s(time.monotonic() - sent_s):
                if wait_s < math.inf:
                    self._timer = asyncio.get_running_loop().call_later(wait_s, self.flush)
                break
            self._held.popleft()
            self._deliver(self._transport, item)
        self.peer.set_reading(self._held_bytes < HELD_BYTES_MAX and not self._is_socket_full)

    def set_reading(self, is_wanted: bool) -> None:
        if is_wanted == self._is_reading or self._transport is None or self._transport.is_closing():
            return
        self._is_reading = is_wanted
        if is_wanted:
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    def reset(self) -> None:
        """Abort the connection with a TCP reset immediately, even if the link is cut or delayed."""
        transport = self._transport
        self._drop()
        if transport is not None:
            reset_on_close(transport.get_extra_info("socket"))
            transport.abort()

    def _deliver(self, transport: asyncio.Transport, item: bytes | End) -> None:
        if isinstance(item, bytes):
            self._held_bytes -= len(item)
        if transport.is_closing():
            return
        if isinstance(item, bytes):
            transport.write(item)
        elif item is End.RESET:
            self.reset()
        elif item is End.EOF:
            with suppress(OSError):  # The other end has reset the connection, as the next read will show.
                transport.write_eof()
        else:
            transport.close()

    def _drop(self) -> None:
        self.is_lost = True
        self._transport = None
        self._held.clear()
        self._held_bytes = 0
        self._is_socket_full = False
        self._cancel_timer()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    # ---- what the transport calls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass.
        if self.is_lost:
            self.reset()
        else:
            self.flush()

    def data_received(self, data: bytes) -> None:
        self._on_data(data)

    def eof_received(self) -> bool:
        if self._transport is None:
            return False
        if self._transport.can_write_eof():
            return self._on_eof()
        self._transport.close()  # TLS is ending anyway. Otherwise it would log a warning for each later write.
        return False

    def connection_lost(self, error: Exception | None) -> None:
        self._drop()
        self.peer.set_reading(True)
        self._on_lost(End.CLOSE if error is None else End.RESET)

    def pause_writing(self) -> None:
        self._is_socket_full = True
        self.peer.set_reading(False)

    def resume_writing(self) -> None:
        self._is_socket_full = False
        self.flush()


def reset_on_close(sock: socket.socket | None) -> None:
    """Configure the socket so that closing it sends a TCP reset (RST) instead of a normal FIN."""
    if sock is not None:
        with suppress(OSError):  # It is closed already.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
