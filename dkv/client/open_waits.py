"""Counts a client's open waits for keys and locks, and ends them when the client is closed.

If there are many waits, it makes each of them poll less often.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from dkv.client.cleanup import Backlog
from dkv.errors import ClientClosed

KEY_POLL_S_MIN: Final = 5.0
KEY_POLL_S_MAX: Final = 30.0
KEY_POLLS_PER_S: Final = 200
"""The bounds for the length of one long poll for a key, and the target rate of such polls for a whole client.

Polls are normally short, because the client notices a frozen node only when a poll ends. A client with many waits makes
its polls longer, so that it sends only about ``KEY_POLLS_PER_S``. The maximum length is below the 60 s after which
proxies commonly give up.
"""

WAKES_PER_S: Final = 2000
SLEEP_S_MAX: Final = 2.0
"""Limits on how often a client's waiting calls wake up, to retry or to look for a new leader.

All of them together wake about ``WAKES_PER_S`` times a second at most, which costs at most a tenth of a core. But this
limit never stretches a sleep beyond ``SLEEP_S_MAX``. So a waiter for a lock reaches a new leader while its position in
the lock's queue is still reserved.
"""


class Waits:
    """The open waits for keys and locks of one client, or of one event loop of a client.

    ``Client.close`` calls ``close`` on this object to end these waits, and creates a new ``Waits`` for later ones. That
    needs no lock, so any thread or signal handler may close the client.
    """

    def __init__(self) -> None:
        self.open: set[object] = set()
        self.is_closed = False
        self._wakers: set[Callable[[], None]] = set()
        self.leaving = Backlog()
        """The background work that cancels this client's requests for locks after the client was closed.

        It removes the client from each lock's queue of waiters in the cluster.
        """

    def close(self) -> None:
        self.is_closed = True
        for wake in self._wakers.copy():
            wake()

    @contextmanager
    def waking(self, wake: Callable[[], None]) -> Iterator[None]:
        """A context manager for a wait that must end if the client is closed.

        If that happens inside the ``with`` block, ``wake`` is called to end the wait, and ``ClientClosed`` is raised
        when the block is left.
        """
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
