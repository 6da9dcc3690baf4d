"""Limits how fast a client opens connections for its *long requests*: waits and watches.

Each long request has its own connection. If thousands connected at once, they would overflow the node's queue of new
connections, time out, and all connect again. So a long request needs one of a few *permits* to connect to a node. The
permit is held while the connection is being made, so a slow node gets fewer new connections. Other calls need no
permit, since ``admission`` limits their number.
"""

import errno
import itertools
import os
import resource
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final
lazy import asyncio

PERMITS: Final = 16
PERMIT_S_MIN: Final = 0.016
"""Limits on opening connections for waits and watches to one node.

At most ``PERMITS`` connections are opened at a time, and each attempt counts for at least ``PERMIT_S_MIN``. That allows
at most 1,000 connections a second, which fit into a node's accept queue even if the node stalls for that second.

``PERMITS`` is also low enough for TLS. A slow core makes a hundred handshakes a second, so concurrent handshakes with
five nodes still end within the timeout for connecting.
"""

PERMIT_WAIT_SHARE: Final = 0.75
"""The fraction of its timeout that a wait or watch may spend queueing for its turn to open a connection.

The remainder is for connecting and for the answer.
"""

SPARE_FILES_SHARE: Final = 0.125
SPARE_FILES_MAX: Final = 256
"""How many file descriptors waits and watches must leave free, so that other calls and renewals can still connect.

It is the fraction ``SPARE_FILES_SHARE`` of the process's limit of open files, but at most ``SPARE_FILES_MAX``.
"""

FEW_REQUESTS: Final = 4
"""A client with at most this many open requests does not check whether the process is short of file descriptors.

So few requests cannot cause a shortage, even with five nodes and a limit of only 256 descriptors.
"""


class NoPermit(OSError):
    """A wait or a watch has timed out in the client's own queue for opening connections. The node is not at fault."""

    def __init__(self) -> None:
        super().__init__("too many of its waits and watches are connecting")


def check_spare_files(requests: int) -> None:
    """Raise ``OSError`` if the process has so few free file descriptors that a wait or a watch must not take one.

    The last descriptors are kept for short calls and renewals. To see how many are in use, this opens a new descriptor,
    which always gets the lowest free number.

    ``requests`` is the number of the client's open requests. If it is at most ``FEW_REQUESTS``, the check is skipped,
    since any shortage is then caused by the rest of the program.
    """
    if requests <= FEW_REQUESTS:
        return
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    with socket.socket() as lowest:
        if limit > 0 and lowest.fileno() >= limit - min(limit * SPARE_FILES_SHARE, SPARE_FILES_MAX):
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))


class Permits:
    """Limits how many threads open connections for waits and watches to one node at the same time.

    It works like a semaphore, but is built from plain locks, because a real semaphore can deadlock in a signal handler.
    """

    def __init__(self) -> None:
        self._locks = [threading.Lock() for _ in range(PERMITS)]
        self._free_at = [0.0] * PERMITS
        self._requests = itertools.count()

    @contextmanager
    def taken(self, timeout_s: float) -> Iterator[None]:
        """Hold a permit to connect during the ``with`` block. ``timeout_s`` is the request's timeout. Raises
        ``NoPermit``.
        """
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
    """Limits how many tasks of one event loop open connections for waits and watches to one node at the same time."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._free = asyncio.Semaphore(PERMITS)
        self._loop = loop

    async def take(self, timeout_s: float) -> float | None:
        """Wait for a permit to connect. Return the time at which it was granted, or None if the wait timed out.

        ``timeout_s`` is the request's timeout, of which the wait may use only a part.
        """
        try:
            async with asyncio.timeout(timeout_s * PERMIT_WAIT_SHARE):
                await self._free.acquire()
        except TimeoutError:
            return None
        return self._loop.time()

    def give_back(self, began_at: float, *, has_dialled: bool = True) -> None:
        if not self._loop.is_closed():
            self._loop.call_at(began_at + (PERMIT_S_MIN if has_dialled else 0.0), self._free.release)
