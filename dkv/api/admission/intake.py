"""Bounds the time that one pass (iteration) of the event loop spends on reading requests.

A pass reads every socket that has data before it runs any timer or any Raft work. With thousands of uploads, that takes
longer than followers wait for a heartbeat. So once a pass has been reading for too long, the connections with much
unread data are *held*: their bytes stay in the kernel, and each later pass releases a few of these connections, oldest
first. Connections with small requests, such as probes and lock renewals, are read as usual. They are held only if the
small requests themselves make a pass long, and are then released several hundred at a time.

Connections on which other nodes forward requests are not held. These requests have already waited at the other node,
and their timeouts are running, so holding them would leave writes with an unknown outcome.

Invariant: a held connection is released after a bounded number of passes. Reading then resumes only if the connection's
protocol has not paused it too.
"""

import asyncio
import fcntl
import sys
import termios
from collections.abc import Callable, Iterable
from itertools import accumulate, islice
from typing import Final, Protocol, cast

from dkv.runtime.clock import Clock

LARGE_BYTES: Final = 16 * 1024
"""A read of at least this size counts as large. A connection with this much unread data may be paused."""

READING_S: Final = 0.01
READS_MIN: Final = 32
"""The thresholds at which the node pauses the connections that have much unread data.

Both must be reached in one pass of the event loop: it has spent ``READING_S`` on reading, and has made ``READS_MIN``
large reads. ``READING_S`` is a tenth of the heartbeat interval. Pausing costs a system call for each open connection,
which is not worthwhile for fewer reads.
"""

RELEASES_PER_PASS: Final = 8
"""How many paused connections with large requests are resumed in one pass of the event loop.

The limit applies separately to connections whose request has begun and to new ones. It is so low that reading the
resumed connections seldom triggers another pause.
"""

SMALL_READING_S: Final = 0.05
SMALL_READS_MIN: Final = 256
"""Connections with small requests are paused after this many small reads in one event loop pass.

The pass must also have been reading for half a heartbeat interval.
"""

SMALL_READS_UNTIMED: Final = 64
"""The node begins to measure an event loop pass's reading time only after this many small reads in it.

So most reads need neither a clock reading nor a callback.
"""

SMALL_RELEASES_PER_PASS: Final = 512
SMALL_BYTES_PER_PASS: Final = 2 * 1024 * 1024
"""How many paused connections with small requests one event loop pass resumes, and with how many bytes in all.

Serving or refusing that many requests takes about ``SMALL_READING_S``.
"""

EXEMPT_MAX: Final = 128
"""The maximum number of connections that are never paused because other nodes forward large requests on them.

The most recently used connections are kept. The number is limited because any caller can claim to be a node.
"""


class Reader(Protocol):
    """The protocol of a connection on which requests arrive."""

    @property
    def is_reading_paused(self) -> bool:
        """Whether the protocol itself has paused reading, independently of any pause by ``Intake``."""
        ...

    @property
    def has_begun(self) -> bool:
        """Whether the connection has a request that has been read, at least in part, and is not finished yet."""
        ...


class Intake:
    """Pauses and resumes reading on the connections of one port, to keep the event loop responsive.

    ``transports`` returns the connections, whose protocols must implement ``Reader``.

    Paused connections are resumed oldest first, with two refinements. First, connections with a partly read request
    have a separate queue. Their timeouts are running and they take memory, so they must not wait behind thousands of
    new connections. Second, each pass of the event loop also resumes the newest connection. So a large batch of
    renewals that arrives after a burst does not wait for the whole burst.
    """

    def __init__(self, clock: Clock, transports: Callable[[], Iterable[asyncio.Transport]]) -> None:
        self._clock = clock
        self._transports = transports
        self._begun: dict[asyncio.Transport, int] = {}
        self._new: dict[asyncio.Transport, int] = {}
        self._small: dict[asyncio.Transport, int] = {}
        """The queues of paused connections, oldest first. Each value is the number of bytes unread at the pause."""
        self._released: set[asyncio.Transport] = set()
        """The connections with small requests that were resumed in this pass of the event loop.

        They are not paused again in this pass, since busier connections could otherwise starve them.
        """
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
        """Count a read from a socket, and pause connections if this pass of the event loop has been reading for too
        long.

        Call it after the connection's protocol has received the data.
        """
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
    """Return the number of unread bytes that the kernel has received on this connection.

    Returns 0 for a broken connection. The next read will report the error.
    """
    try:
        count = fcntl.ioctl(transport.get_extra_info("socket").fileno(), termios.FIONREAD, bytes(4))
    except OSError:
        return 0
    return int.from_bytes(count, sys.byteorder)
