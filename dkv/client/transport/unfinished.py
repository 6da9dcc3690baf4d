"""Keeps the TLS handshakes that an attempt has given up, so that the next attempt at that address continues them.

A node computes handshakes in the order of their arrival. If a client began a new one after each timeout, it would go to
the end of that queue every time, and a node whose queue is longer than the timeout would never complete any.

Invariants: a handshake is either kept here or owned by one attempt, and only the process that began it continues it.
There is no lock, so any thread or signal handler may dial.
"""

import ssl
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable
from typing import Final

from dkv.client import forks
from dkv.client.transport.lookups import Addresses

KEPT_S = 30.0
"""The age at which an unfinished handshake is closed. It is below the 75 s for which a node waits for a request."""

KEPT_MAX: Final = 64
"""The limit on kept handshakes. It allows four nodes the 16 that a client's waits and watches open at once."""

ALONE_S = 5.0
"""How long a client waits for a kept handshake alone, before an attempt also begins a new one in parallel.

The kept connection may be dead without a sign, as after a broken link. Behind a load balancer, each attempt begins a
new one, which may reach another node. If neither finishes, the new one is closed, and costs the node no computation.
"""


def route_of(host: str, addresses: Addresses, context: ssl.SSLContext) -> Hashable:
    """Return what must be unchanged for an attempt to continue a handshake."""
    return host, frozenset(address[4] for address in addresses), context


class Handshake(ABC):
    """The TLS handshake of a new connection."""

    def __init__(self, route: Hashable) -> None:
        self.route = route
        self.process = forks.current()
        self.began_at = self.alone_since = time.monotonic()

    @property
    @abstractmethod
    def is_open(self) -> bool:
        """Whether the connection may yet be used. It may not once it has ended, or an attempt has taken it over."""

    @abstractmethod
    def close(self) -> None:
        """Close the connection, unless an attempt has taken it over. Idempotent."""


class Unfinished[H: Handshake]:
    """The unfinished handshakes of one client. ``is_direct`` returns whether no load balancer is in the way."""

    def __init__(self, is_direct: Callable[[], bool] = lambda: False, *, kept_max: int = KEPT_MAX) -> None:
        self.is_direct = is_direct
        self._kept_max = kept_max
        self._kept: list[H] = []

    def take(self, route: Hashable) -> H | None:
        """Remove and return the oldest handshake that an attempt on this route can continue."""
        self._drop_useless()
        for handshake in sorted(self._kept, key=lambda each: each.began_at):
            if handshake.route == route and self._remove(handshake):
                return handshake
        return None

    def needs_another(self, kept: H) -> bool:
        """Decide whether the attempt that continues ``kept`` begins a new handshake too."""
        now = time.monotonic()
        if self.is_direct() and now < kept.alone_since + ALONE_S:
            return False
        kept.alone_since = now
        return True

    def keep_oldest(self, handshakes: list[H]) -> None:
        """After an attempt has failed, move the first of its ``handshakes`` that is still open from that list to here.

        The caller closes the others.
        """
        self._drop_useless()
        for handshake in handshakes:
            if _is_useful(handshake) and len(self._kept) < self._kept_max:
                handshakes.remove(handshake)
                self._kept.append(handshake)
                return

    def close(self) -> None:
        """Close the kept handshakes, and keep none from now on."""
        self._kept_max = 0
        for handshake in list(self._kept):
            if self._remove(handshake):
                handshake.close()

    def _drop_useless(self) -> None:
        for handshake in list(self._kept):
            if not _is_useful(handshake) and self._remove(handshake):
                handshake.close()

    def _remove(self, handshake: H) -> bool:
        """Take a handshake out. Return False if another thread has been faster."""
        try:
            self._kept.remove(handshake)
        except ValueError:
            return False
        return True


def _is_useful(handshake: Handshake) -> bool:
    return handshake.process.is_current and time.monotonic() < handshake.began_at + KEPT_S and handshake.is_open
