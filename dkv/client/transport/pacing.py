"""Limits how fast a client opens connections for its *long requests*: waits and watches.

Each long request has its own connection. If thousands connected at once, they would overflow the node's queue of new
connections, time out, and all connect again. So a long request needs one of a few *permits* to connect to a node. The
permit is held while the connection is being made, so a slow node gets fewer new connections. Other calls need no
permit, since ``admission`` limits their number.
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
"""The number of permits to connect to each node, and the minimum time between two uses of the same permit.

Together they allow at most 1,000 connections a second, which fit into a node's accept queue even if the node stalls for
that second. A slow core makes a hundred TLS handshakes a second, so the concurrent handshakes with five nodes still end
within the timeout for connecting.
"""

PERMIT_WAIT_SHARE: Final = 0.75
"""The fraction of its timeout for which a request waits for a permit to connect.

The remainder is for connecting and for the answer.
"""

SPARE_FILES_SHARE: Final = 0.125
SPARE_FILES_MAX: Final = 256
"""The part of the process's limit of open files that waits and watches must leave free for other calls and renewals."""

FEW_REQUESTS: Final = 4
"""A client with at most this many open requests skips the check for spare file descriptors.

This many requests to each of five nodes leave spare descriptors even if the process's limit is only 256.
"""


class NoPermit(OSError):
    """A wait or a watch did not get the client's own permit to connect in time. The node is not at fault."""

    def __init__(self) -> None:
        super().__init__("too many of its waits and watches are connecting")


def check_spare_files(requests: int) -> None:
    """Raise ``OSError`` if the only free file descriptors are those that are reserved for short calls and renewals.

    The check opens a new descriptor and looks at its number, which is always the lowest free one. It is skipped if
    ``requests`` is at most ``FEW_REQUESTS``, since it is then the program, not the client, that has used up the
    descriptors.
    """
    if requests <= FEW_REQUESTS:
        return
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    with socket.socket() as lowest:
        if limit > 0 and lowest.fileno() >= limit - min(limit * SPARE_FILES_SHARE, SPARE_FILES_MAX):
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))


class Permits:
    """The permits that threads need to open connections for waits and watches to one node.

    Each permit is a plain lock, because a semaphore can deadlock a signal handler.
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
    """The permits that the tasks of one event loop need to open connections for waits and watches to one node."""

    def __init__(self, loop: AbstractEventLoop) -> None:
        import asyncio  # Imported here to keep the blocking client's import fast.

        self._free = asyncio.Semaphore(PERMITS)
        self._loop = loop

    async def take(self, timeout_s: float) -> float | None:
        """Wait for a permit to connect. Return the time at which it was granted, or None if the wait timed out.

        ``timeout_s`` is the request's timeout, of which the wait may use only a part.
        """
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
