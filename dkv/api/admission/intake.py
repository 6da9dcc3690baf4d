"""Bounds the time that one pass of the event loop spends on reading requests.

A pass reads every socket that has data before it runs any timer or turn. With thousands of uploads that takes longer
than followers wait for a heartbeat. So once a pass has read for long, the connections on which much is waiting are
*held*: their bytes stay in the kernel, and a few of them are released in each later pass, oldest first. Connections
with small requests, such as probes and renewals of locks, are read as ever. They are held only if small requests
themselves make a pass long, and are then released by the hundreds.

The connections on which other nodes forward are not held. Their requests have waited there already, and their timeouts
run, so holding them would leave writes in doubt.

Invariant: a held connection is released after a bounded number of passes, and is then read only if its protocol wants.
"""

from __future__ import annotations

import asyncio
import fcntl
import sys
import termios
from collections.abc import Callable, Iterable
from itertools import accumulate, islice
from typing import Final, Protocol, cast

from dkv.runtime.clock import Clock

LARGE_BYTES: Final = 16 * 1024
"""A read of this size counts as large, and a connection with this much waiting may be held."""

READING_S: Final = 0.01
READS_MIN: Final = 32
"""Connections are held once a pass has read for ``READING_S``, a tenth of a heartbeat, and has made ``READS_MIN`` large
reads. Fewer are not worth a system call for each open connection.
"""

RELEASES_PER_PASS: Final = 8
"""For each of the two queues of large requests. Few enough that their reads seldom cause the next holding."""

SMALL_READING_S: Final = 0.05
SMALL_READS_MIN: Final = 256
"""Small requests are held once a pass has read for half a heartbeat, and has made so many small reads."""

SMALL_READS_UNTIMED: Final = 64
"""The timing of a pass begins at this many small reads, so that most reads pay for no clock and no callback."""

SMALL_RELEASES_PER_PASS: Final = 512
SMALL_BYTES_PER_PASS: Final = 2 * 1024 * 1024
"""A pass releases small requests up to both limits. Serving or refusing so many takes about ``SMALL_READING_S``."""

EXEMPT_MAX: Final = 128
"""So many connections that have last forwarded large requests are not held. Any caller can claim to be a node."""


class Reader(Protocol):
    """The protocol of a connection on which requests arrive."""

    @property
    def is_reading_paused(self) -> bool:
        """Whether the protocol has paused its transport for reasons of its own."""
        ...

    @property
    def has_begun(self) -> bool:
        """Whether a request has been read, at least in part, and is not over."""
        ...


class Intake:
    """Holds and releases the connections of one port, which ``transports`` lists. Their protocols are ``Reader``s.

    Connections whose request has begun have a queue of their own. Their timeouts run, and they take memory, so they
    must not wait behind thousands of new ones. Each pass also releases the newest connection, so that a large batch of
    renewals that comes after a burst does not wait for all of it.
    """

    def __init__(self, clock: Clock, transports: Callable[[], Iterable[asyncio.Transport]]) -> None:
        self._clock = clock
        self._transports = transports
        self._begun: dict[asyncio.Transport, int] = {}
        self._new: dict[asyncio.Transport, int] = {}
        self._small: dict[asyncio.Transport, int] = {}
        """Each queue has its connections, oldest first, with the bytes that waited when they were held."""
        self._released: set[asyncio.Transport] = set()
        """The small ones that this pass has released. They are not held again, or busier ones could starve them."""
        self._exempt: dict[asyncio.Transport, None] = {}
        self._large_reads = 0
        self._large_began_at = 0.0
        self._small_reads = 0
        self._small_began_at = 0.0
        self._is_scheduled = False

    def holds(self, transport: asyncio.Transport) -> bool:
        return transport in self._new or transport in self._begun or transport in self._small

    def exempt(self, transport: asyncio.Transport) -> None:
        """Note that another node has forwarded a large request on this connection."""
        self._exempt.pop(transport, None)
        self._exempt[transport] = None
        if len(self._exempt) > EXEMPT_MAX:
            del self._exempt[next(iter(self._exempt))]

    def note_read(self, size_bytes: int) -> None:
        """Count a read, after its protocol has taken the data."""
        if size_bytes >= LARGE_BYTES:
            self._note_large_read()
            return
        self._small_reads += 1
        if self._small_reads == SMALL_READS_UNTIMED:
            self._small_began_at = self._clock.now()
            self._schedule()
        elif self._small_reads >= SMALL_READS_MIN and self._clock.now() - self._small_began_at >= SMALL_READING_S:
            self._small_reads = 0
            self._hold(small_too=True)

    def _note_large_read(self) -> None:
        if not self._large_reads:
            self._large_began_at = self._clock.now()
            self._schedule()
        self._large_reads += 1
        if self._large_reads >= READS_MIN and self._clock.now() - self._large_began_at >= READING_S:
            self._large_reads = 0
            self._hold(small_too=False)

    def _hold(self, *, small_too: bool) -> None:
        for transport in self._transports():
            if transport.is_closing() or not transport.is_reading() or transport in self._exempt:
                continue
            waiting_bytes = unread_bytes(transport)
            if waiting_bytes >= LARGE_BYTES:
                queue = self._begun if cast(Reader, transport.get_protocol()).has_begun else self._new
            elif waiting_bytes and small_too and transport not in self._released:
                queue = self._small
            else:
                continue
            transport.pause_reading()
            queue[transport] = waiting_bytes

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._begin_pass)

    def _begin_pass(self) -> None:
        self._is_scheduled = False
        self._large_reads = 0
        self._small_reads = 0
        if self._begun or self._new or self._small:
            self._schedule()
        totals_bytes = accumulate(islice(self._small.values(), SMALL_RELEASES_PER_PASS))
        fitting = sum(total_bytes <= SMALL_BYTES_PER_PASS for total_bytes in totals_bytes)
        self._released = set(islice(self._small, fitting))
        _release(self._small, self._released)
        _release(self._begun, islice(self._begun, RELEASES_PER_PASS))
        _release(self._new, islice(self._new, 1 if self._begun else RELEASES_PER_PASS))
        _release(self._new, islice(reversed(self._new), 1))


def _release(queue: dict[asyncio.Transport, int], chosen: Iterable[asyncio.Transport]) -> None:
    for transport in list(chosen):
        del queue[transport]
        # A connection may have become a watch meanwhile, whose protocol is no ``Reader``.
        if not transport.is_closing() and not getattr(transport.get_protocol(), "is_reading_paused", False):
            transport.resume_reading()


def unread_bytes(transport: asyncio.Transport) -> int:
    """How much the kernel has received on this connection, or 0 if it is broken, which its next read will show."""
    try:
        count = fcntl.ioctl(transport.get_extra_info("socket").fileno(), termios.FIONREAD, bytes(4))
    except OSError:
        return 0
    return int.from_bytes(count, sys.byteorder)
