"""Defines ``Wire``, the client-side protocol state of one connection with many requests in flight. No I/O.

The load generator ``closed_loop`` does the socket I/O. Invariant: all costly encoding is done by ``prepare``, before
the load starts. Each call of ``send`` or ``feed`` handles all requests of one socket write or read. So even in Python,
a request costs about a microsecond plus the system calls.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence
from typing import ClassVar

from dkv_harness.generators.dialects import Request

FAILED = -1
"""Replaces a request's send time in the result of ``feed`` if the request failed."""


class Wire[Prepared](ABC):
    """One connection's protocol. ``address`` is the server's ``host:port``, and ``number`` a unique connection id."""

    farewell = b""
    """The bytes to send before the connection is closed."""
    alpn_protocols: ClassVar[tuple[str, ...]] = ()
    """The protocol names to offer in a TLS handshake (RFC 7301)."""

    def __init__(self, address: str, number: int) -> None:
        self.replies = 0
        """The number of replies received so far, for comparison with the server's own request counter."""
        self._pending = b""
        """Bytes to send with the next requests: the handshake, or the answer to a ping."""
        self._sent_ns: deque[int] = deque()
        """When each request in flight was sent, for protocols that answer in order."""

    @staticmethod
    @abstractmethod
    def prepare(request: Request, address: str) -> Prepared:
        """Encode a request in advance, in the form that ``send`` takes on any connection to ``address``."""

    @abstractmethod
    def send(self, requests: Sequence[Prepared], now_ns: int) -> bytes:
        """Return the bytes to write for these requests.

        Call this after every ``feed``, even with no requests, because the protocol may have bytes of its own to send.
        """

    @abstractmethod
    def feed(self, data: bytes) -> list[int]:
        """Add received bytes, and return the sending time of each request now answered, or FAILED for a failed one.

        Raises ValueError if the bytes violate the protocol.
        """

    def _with_pending(self, requests: bytes, count: int, now_ns: int) -> bytes:
        """Note the requests as sent, and put the pending bytes before them. For protocols that answer in order."""
        self._sent_ns.extend([now_ns] * count)
        owed, self._pending = self._pending, b""
        return owed + requests

    def _answered(self, successes: Sequence[bool]) -> list[int]:
        """Match replies to the oldest requests in flight, and return ``feed``'s result. For in-order protocols."""
        if len(successes) > len(self._sent_ns):
            raise ValueError("received a reply without a request")
        oldest = self._sent_ns.popleft
        return [sent_ns if is_good else FAILED for is_good in successes for sent_ns in (oldest(),)]
