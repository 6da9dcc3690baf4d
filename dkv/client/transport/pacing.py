"""Limits how fast a client opens connections for its *long requests*: waits and watches.

Each has a connection to itself. Thousands that dialled at once would overflow the node's queue of new connections, time
out, and all dial again. So a long request needs one of a few *permits* to dial a node. A permit lasts as long as the
dialling, so a slow node is dialled less often. Other calls need no permit, since ``admission`` limits their number.
"""

from __future__ import annotations

import errno
import itertools
import os
import resource
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

PERMITS: Final = 16
PERMIT_S_MIN: Final = 0.016
"""The permits for each node, and the least time between two uses of one. That makes 1,000 connections a second at most,
which a node's queue holds even if the node stalls for that second. A slow core makes a hundred handshakes of TLS a
second, so those of five nodes still end within the timeout for connecting.
"""

PERMIT_WAIT_SHARE: Final = 0.75
"""The part of its timeout for which a request waits for a permit. The remainder is for connecting and the answer."""

SPARE_FILES_SHARE: Final = 0.125
SPARE_FILES_MAX: Final = 256
"""The part of the process's limit of open files that long requests leave for other calls and renewals."""

FEW_REQUESTS: Final = 4
"""So many requests to each of five nodes leave spare files even at a limit of 256."""


class NoPermit(OSError):
    """A long request got no permit in time. The node is not at fault."""

    def __init__(self) -> None:
        super().__init__("too many of its waits and watches are connecting")


def check_spare_files(requests: int) -> None:
    """Raise ``OSError`` if only the spare files are left. A new descriptor shows that, as it is the lowest free one.

    A client with no more than ``FEW_REQUESTS`` may use them: the files are then the program's own.
    """
    if requests <= FEW_REQUESTS:
        return
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    with socket.socket() as lowest:
        if limit > 0 and lowest.fileno() >= limit - min(limit * SPARE_FILES_SHARE, SPARE_FILES_MAX):
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))


class Permits:
    """One node's permits, for threads. Each is a plain lock, because a semaphore can deadlock a signal handler."""

    def __init__(self) -> None:
        self._locks = [threading.Lock() for _ in range(PERMITS)]
        self._free_at = [0.0] * PERMITS
        self._requests = itertools.count()

    @contextmanager
    def taken(self, timeout_s: float) -> Iterator[None]:
        """Have a permit during the block, for a request with this timeout. Raises ``NoPermit``."""
        permit = next(self._requests) % PERMITS
        wait_s = min(timeout_s * PERMIT_WAIT_SHARE, threading.TIMEOUT_MAX)
        acquired: list[bool] = []
        try:
            # No signal handler runs between taking the lock and noting that, because ``extend`` does both.
            acquired.extend(map(self._locks[permit].acquire, [True], [wait_s]))
            if acquired != [True]:
                raise NoPermit
            time.sleep(min(max(self._free_at[permit] - time.monotonic(), 0.0), PERMIT_S_MIN))
            self._free_at[permit] = time.monotonic() + PERMIT_S_MIN
            yield
        finally:
            if acquired == [True]:
                self._locks[permit].release()


class AsyncPermits:
    """One node's permits, for the tasks of one event loop."""

    def __init__(self, loop: AbstractEventLoop) -> None:
        import asyncio  # Imported here to keep the blocking client's import fast.

        self._free = asyncio.Semaphore(PERMITS)
        self._loop = loop

    async def take(self, timeout_s: float) -> float | None:
        """Wait for a permit, for a request with this timeout. Returns when it was given, or None if none came."""
        import asyncio

        try:
            async with asyncio.timeout(timeout_s * PERMIT_WAIT_SHARE):
                await self._free.acquire()
        except TimeoutError:
            return None
        return self._loop.time()

    def give_back(self, began_at: float, *, has_dialled: bool = True) -> None:
        if not self._loop.is_closed():
            self._loop.call_at(began_at + (PERMIT_S_MIN if has_dialled else 0.0), self._free.release)
