"""Lets a thread wait for a change that another thread makes."""

import math
import threading
import time
from collections.abc import Callable

from dkv.client.interruptions import release


class Wakeups:
    """Wakes the threads that wait for a condition.

    Unlike a ``Condition`` or an ``Event``, it has no lock that they share. So a waiter that is interrupted at any
    point, or whose signal handler waits too, cannot block the thread that wakes it.
    """

    def __init__(self) -> None:
        self._sleepers: set[threading.Lock] = set()

    def wake_all(self) -> None:
        for sleeper in self._sleepers.copy():
            release(sleeper)

    def wait_until(self, is_done: Callable[[], bool], timeout_s: float = math.inf) -> None:
        """Return once ``is_done`` is true, or after ``timeout_s``. Whoever makes it true must call ``wake_all``."""
        deadline = time.monotonic() + timeout_s
        sleeper = threading.Lock()
        sleeper.acquire()
        try:
            self._sleepers.add(sleeper)
            while not is_done() and (left_s := deadline - time.monotonic()) > 0:
                if not sleeper.acquire(timeout=min(left_s, threading.TIMEOUT_MAX)):
                    return  # A test may have frozen the clock.
        finally:
            self._sleepers.discard(sleeper)
