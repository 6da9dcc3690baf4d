"""A wire is the client's side of one connection with many requests in flight. ``closed_loop`` drives it. Pure.

Invariant: whatever costs time is done by ``prepare``, before the load, and the rest takes a whole read or write of the
socket at a time. So a generator in Python spends about a microsecond on a request beside the system calls.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence
from typing import Generic, TypeVar

from dkv_harness.bench.dialects import Request

Prepared = TypeVar("Prepared")

FAILED = -1
"""Stands for the time of sending where the answer was an error."""


class Wire(ABC, Generic[Prepared]):
    """Takes ``host:port`` of the server, and a number that no other connection to this cluster has."""

    farewell = b""
    """Is sent before the connection is closed."""

    def __init__(self, address: str, number: int) -> None:
        self.replies = 0
        """The number of replies that the server's own counter must have counted too."""
        self._pending = b""
        """Is sent with the next requests: a greeting, or the answer to a ping."""
        self._sent_ns: deque[int] = deque()
        """When each request in flight was sent, for protocols that answer in order."""

    @staticmethod
    @abstractmethod
    def prepare(request: Request, address: str) -> Prepared:
        """The request as any wire of this kind takes it."""

    @abstractmethod
    def send(self, requests: Sequence[Prepared], now_ns: int) -> bytes:
        """The bytes to write now. Call it after every ``feed``, also without requests."""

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
        """The result of ``feed`` for these answers, for protocols that answer in order."""
        if len(successes) > len(self._sent_ns):
            raise ValueError("an answer that nobody asked for")
        oldest = self._sent_ns.popleft
        return [sent_ns if is_good else FAILED for is_good in successes for sent_ns in (oldest(),)]
