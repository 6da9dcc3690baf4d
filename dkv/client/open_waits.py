"""Counts a client's open waits, slows them down if they are many, and ends them when the client is closed."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from dkv.client.cleanup import Backlog
from dkv.errors import ClientClosed

KEY_POLL_S_MIN: Final = 5.0
KEY_POLL_S_MAX: Final = 30.0
KEY_POLLS_PER_S: Final = 200
"""A poll for a key is short, because a node that is paused delays the answer for as long. A client with many waits
makes them longer, to send about ``KEY_POLLS_PER_S``. They stay below the 60 s after which proxies commonly give up.
"""

WAKES_PER_S: Final = 2000
SLEEP_S_MAX: Final = 2.0
"""How often all waits of a client together wake to retry or to look for a new leader: a tenth of a core at most. None
is put off for more than ``SLEEP_S_MAX``, so that a waiter reaches a new leader while its place in the queue is kept.
"""


class Waits:
    """The open waits of one client, or of one event loop of a client.

    A client that is closed calls ``close``, and takes a new object for later waits. That needs no lock, so any
    thread or signal handler may close the client.
    """

    def __init__(self) -> None:
        self.open: set[object] = set()
        self.is_closed = False
        self._wakers: set[Callable[[], None]] = set()
        self.leaving = Backlog()
        """Takes the waiters for locks out of their queues after the client was closed."""

    def close(self) -> None:
        self.is_closed = True
        for wake in self._wakers.copy():
            wake()

    @contextmanager
    def waking(self, wake: Callable[[], None]) -> Iterator[None]:
        """Call ``wake`` if these waits are closed during the block, which then raises ``ClientClosed``."""
        self._wakers.add(wake)
        try:
            self.check()
            yield
            self.check()
        finally:
            self._wakers.discard(wake)

    def check(self) -> None:
        """Raises ``ClientClosed`` if these waits must end."""
        if self.is_closed:
            raise ClientClosed("The client was closed during this wait. To keep waiting, call again.")

    def key_poll_s(self) -> float:
        return min(max(len(self.open) / KEY_POLLS_PER_S, KEY_POLL_S_MIN), KEY_POLL_S_MAX)

    def sleep_s(self, wanted_s: float, left_s: float = math.inf) -> float:
        """Return how long a call sleeps that has ``left_s`` until its deadline: longer than wanted if many wait."""
        return max(wanted_s, min(len(self.open) / WAKES_PER_S, SLEEP_S_MAX, left_s / 2))
