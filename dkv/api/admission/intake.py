"""Bounds the time that one pass of the event loop spends on reading large requests.

A pass reads every socket that has data before it runs any timer or turn. With thousands of uploads that takes longer
than followers wait for a heartbeat. So once a pass has read for long, the connections on which much is waiting are
*held*: their bytes stay in the kernel, and a few of them are released in each later pass, oldest first. Connections
with small requests, such as probes and renewals of locks, are read as ever.

Invariant: a held connection is released after a bounded number of passes, and is then read only if its protocol wants.
"""

from __future__ import annotations

import asyncio
import fcntl
import sys
import termios
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

from dkv.runtime.clock import Clock

LARGE_BYTES: Final = 16 * 1024
"""A read of this size counts as large, and a connection with this much waiting may be held."""

READING_S: Final = 0.01
READS_MIN: Final = 32
"""Connections are held once a pass has read for ``READING_S``, a tenth of a heartbeat, and has made ``READS_MIN`` large
reads. Fewer are not worth a system call for each open connection.
"""

RELEASES_PER_PASS: Final = 8
"""Few enough that their reads, up to four for a megabyte, seldom cause the next holding."""


class Intake:
    """Holds and releases the connections of one port, which ``transports`` lists.

    A protocol that pauses its transport for reasons of its own says so by an attribute ``is_reading_paused``.
    """

    def __init__(self, clock: Clock, transports: Callable[[], Iterable[asyncio.Transport]]) -> None:
        self._clock = clock
        self._transports = transports
        self._held: dict[asyncio.Transport, None] = {}
        self._reads = 0
        self._began_at = 0.0
        self._is_scheduled = False

    def holds(self, transport: asyncio.Transport) -> bool:
        return transport in self._held

    def note_large_read(self) -> None:
        """Count a read of at least ``LARGE_BYTES``, after its protocol has taken the data."""
        if not self._reads:
            self._began_at = self._clock.now()
            self._schedule()
        self._reads += 1
        if self._reads >= READS_MIN and self._clock.now() - self._began_at >= READING_S:
            self._reads = 0
            self._hold()

    def _hold(self) -> None:
        for transport in self._transports():
            if not transport.is_closing() and transport.is_reading() and _waiting_bytes(transport) >= LARGE_BYTES:
                transport.pause_reading()
                self._held[transport] = None

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._begin_pass)

    def _begin_pass(self) -> None:
        self._is_scheduled = False
        self._reads = 0
        if self._held:
            self._schedule()
        for transport in list(islice(self._held, RELEASES_PER_PASS)):
            del self._held[transport]
            if not transport.is_closing() and not getattr(transport.get_protocol(), "is_reading_paused", False):
                transport.resume_reading()


def _waiting_bytes(transport: asyncio.Transport) -> int:
    """How much the kernel has received on this connection, or 0 if it is broken, which its next read will show."""
    try:
        count = fcntl.ioctl(transport.get_extra_info("socket").fileno(), termios.FIONREAD, bytes(4))
    except OSError:
        return 0
    return int.from_bytes(count, sys.byteorder)
