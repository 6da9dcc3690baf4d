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
"""The target rate of one client's long polls for keys, and the limits for the length of a poll.

Polls are normally short, because a paused node delays the answer for the length of a poll. A client with many waits
makes its polls longer, so that it sends about ``KEY_POLLS_PER_S``. A poll stays below the 60 s after which proxies
commonly give up.
"""

WAKES_PER_S: Final = 2000
SLEEP_S_MAX: Final = 2.0
"""``WAKES_PER_S`` limits how often all waits of a client together wake to retry or to look for a new leader.

That keeps their cost to a tenth of a core at most. No wake-up is delayed by more than ``SLEEP_S_MAX``, so that a waiter
for a lock reaches a new leader while its position in the queue is still reserved.
"""


class Waits:
    """The open waits for keys and locks of one client, or of one event loop of a client.

    When the client is closed, it calls ``close`` on this object, and creates a new object for later waits. That needs
    no lock, so any thread or signal handler may close the client.
    """

    def __init__(self) -> None:
        self.open: set[object] = set()
        self.is_closed = False
        self._wakers: set[Callable[[], None]] = set()
        self.leaving = Backlog()
        """The background clean-ups that remove this client's waiters from the locks' queues after the client was
        closed.
        """

    def close(self) -> None:
        self.is_closed = True
        for wake in self._wakers.copy():
            wake()

    @contextmanager
    def waking(self, wake: Callable[[], None]) -> Iterator[None]:
        """Call ``wake`` if ``close`` is called during the ``with`` block. The block then raises ``ClientClosed``."""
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
        """Return how long a waiting call sleeps. That is ``wanted_s``, or longer if the client has many open waits.

        ``left_s`` is the time until the call's deadline. The sleep is not extended beyond half of it.
        """
        return max(wanted_s, min(len(self.open) / WAKES_PER_S, SLEEP_S_MAX, left_s / 2))
