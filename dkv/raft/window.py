"""Flow control: counts the bytes that a leader has sent to one follower, until the follower acknowledges them.

Invariant: entries are sent only while fewer than ``bytes_max`` are in flight, and only an acknowledgement lowers that
count. An entry cannot be split, so the last append may overshoot the limit. This module does no I/O.
"""

from __future__ import annotations

from collections import deque

from dkv.raft.link_rate import LinkRate


class _Append:
    """An append in flight, which was sent behind ``ahead_bytes`` of others."""

    __slots__ = ("ahead_bytes", "last_index", "sent_at", "size_bytes")

    def __init__(self, last_index: int, size_bytes: int, ahead_bytes: int, sent_at: float) -> None:
        self.last_index = last_index
        self.size_bytes = size_bytes
        self.ahead_bytes = ahead_bytes
        self.sent_at = sent_at


class Window:
    """The unacknowledged appends of one group on one link."""

    def __init__(self, bytes_max: int, rate: LinkRate) -> None:
        self.rate = rate
        self.in_flight_bytes = 0
        self._bytes_max = bytes_max
        self._appends: deque[_Append] = deque()
        self._refused_bytes = 0
        self._acknowledged_index = 0

    def is_full(self, commit_index: int) -> bool:
        """Whether further entries must wait.

        A follower that lacks committed entries is catching up, and is limited by the link's rate. The others are the
        majority that writes wait for, and get the whole window.
        """
        if self._acknowledged_index < commit_index and self.in_flight_bytes >= self.rate.limit_bytes:
            return True
        return self.in_flight_bytes >= self._bytes_max

    def sent(self, last_index: int, size_bytes: int, now: float) -> None:
        """Count an append whose entries end at ``last_index``."""
        assert self.in_flight_bytes < self._bytes_max, (
            f"entry {last_index} was sent with {self.in_flight_bytes} bytes in flight, in a window of {self._bytes_max}"
        )
        self.rate.expire(now)
        self._appends.append(_Append(last_index, size_bytes, self.in_flight_bytes, now))
        self.in_flight_bytes += size_bytes

    def refused(self) -> None:
        """Note that the appends in flight will not be acknowledged.

        They still occupy the link, so they count until the follower accepts a later message. Each of them causes a
        refusal of its own, and each refusal would otherwise send another window.
        """
        self._refused_bytes = self.in_flight_bytes
        self._appends.clear()

    def acknowledged(self, index: int, now: float) -> None:
        """Free the appends up to ``index``, and measure the link by the last of them."""
        self._acknowledged_index = index
        self.in_flight_bytes -= self._refused_bytes
        self._refused_bytes = 0
        last: _Append | None = None
        while self._appends and self._appends[0].last_index <= index:
            last = self._appends.popleft()
            self.in_flight_bytes -= last.size_bytes
        assert self._appends or not self.in_flight_bytes, f"{self.in_flight_bytes} bytes in flight belong to no append"
        if last is not None:
            self.rate.record(last.size_bytes, last.ahead_bytes, now - last.sent_at, self._bytes_max, now)
