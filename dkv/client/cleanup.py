"""Finishes a clean-up that was interrupted, such as releasing a lock or closing a snapshot scan.

The rest of the work is done in a thread. A shielded task would not be enough, since ``asyncio.run`` cancels all tasks
when it ends, and the client may be closed meanwhile. The thread is not a daemon, so the program waits for it before it
exits. That wait is short: each request of a clean-up has a timeout of one or two seconds.
"""

import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final
lazy import asyncio

from dkv.client import threads

BACKLOG_THREADS_MAX: Final = 8
"""The maximum number of threads of a ``Backlog``. With commits of 5 ms, they do 1,000 clean-ups in about a second."""

BACKLOG_S_MAX: Final = 10.0
"""A clean-up that has waited this long is dropped, so that a program can exit during an outage."""


def detach(work: Callable[[], None]) -> None:
    """Start the blocking ``work`` in a thread, and return at once."""
    try:
        threads.start("dkv-cleanup", work, daemon=False)
    except threads.NoThread:
        work()


async def detach_and_wait(work: Callable[[], None]) -> None:
    """Run the blocking ``work`` in a thread, and wait until it is done.

    If the waiting task is cancelled, the wait ends but the work continues.
    """
    loop = asyncio.get_running_loop()
    done = asyncio.Event()

    def work_and_tell() -> None:
        try:
            work()
        finally:
            with suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(done.set)

    detach(work_and_tell)
    await done.wait()


class Backlog:
    """Runs clean-ups in a limited number of background threads, since there may be thousands of them.

    A clean-up that waits too long is dropped. That is harmless, because the resource that it would release soon expires
    anyway.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._work: deque[tuple[float, Callable[[], None]]] = deque()
        self._threads = 0

    def add(self, work: Callable[[], None]) -> None:
        with self._lock:
            self._work.append((time.monotonic() + BACKLOG_S_MAX, work))
            if self._threads >= BACKLOG_THREADS_MAX:
                return
            self._threads += 1
        detach(self._work_off)

    def _work_off(self) -> None:
        while True:
            with self._lock:
                if not self._work:
                    self._threads -= 1
                    return
                deadline, work = self._work.popleft()
            if time.monotonic() < deadline:
                work()
