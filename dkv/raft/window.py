"""Flow control: counts the bytes that a leader has sent to one follower, until the follower acknowledges them.

Invariant: entries are sent only while fewer than ``bytes_max`` are in flight, and only an acknowledgement lowers that
count. An entry cannot be split, so the last append may overshoot the limit.

Bytes in flight are either on the network link, or waiting for the follower's disk. The two amounts are counted
separately, because they need different limits. While a follower catches up, few bytes should be on the link, where they
delay other traffic. But many bytes should wait for a slow disk, because one flush writes all of them. The follower
reports that bytes have left the link with *receipts* (``messages.Receipt``). This module does no I/O.
"""

from collections import deque

from dkv.raft.link_rate import LinkRate


class _Append:
    """An append that the follower has not acknowledged yet.

    ``ahead_bytes`` is the size of the earlier appends that were still on the network link when this one was sent.
    """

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
        self._on_link: deque[_Append] = deque()
        self._on_link_bytes = 0
        self._refused_bytes = 0
        self._acknowledged_index = 0

    def is_full(self, commit_index: int) -> bool:
        """Whether further entries must wait."""
        return self.in_flight_bytes >= self._bytes_max or self.fills_link(commit_index)

    def fills_link(self, commit_index: int) -> bool:
        """Whether sending must wait because the follower is catching up and its network link is full.

        A follower is catching up if it lacks committed entries. The link is full when the bytes on it reach a limit
        that depends on its measured speed. Followers that are up to date are exempt and may use the whole flow-control
        window, because they form the majority that writes wait for.
        """
        is_catching_up = self._acknowledged_index < commit_index
        return is_catching_up and self._on_link_bytes + self._refused_bytes >= self.rate.limit_bytes

    def sent(self, last_index: int, size_bytes: int, now: float) -> None:
        """Count an append whose entries end at ``last_index``."""
        assert self.in_flight_bytes < self._bytes_max, (
            f"entry {last_index} was sent with {self.in_flight_bytes} bytes in flight, in a window of {self._bytes_max}"
        )
        self.rate.expire(now)
        append = _Append(last_index, size_bytes, self._on_link_bytes + self._refused_bytes, now)
        self._on_link.append(append)
        self._on_link_bytes += size_bytes
        self._appends.append(append)
        self.in_flight_bytes += size_bytes

    def refused(self) -> None:
        """Record that the follower refused an append, so the appends in flight will not be acknowledged.

        These appends still occupy the link, so they keep counting as in flight until the follower accepts a later
        message. The follower will refuse each of them too. If a refusal freed the window, the leader would send another
        full window after each one.
        """
        self._refused_bytes = self.in_flight_bytes
        self._appends.clear()
        self._on_link.clear()
        self._on_link_bytes = 0

    def received(self, index: int, now: float) -> None:
        """Record that the appends up to ``index`` have reached the follower.

        The last of these appends is used to measure the link's speed.
        """
        last: _Append | None = None
        while self._on_link and self._on_link[0].last_index <= index:
            last = self._on_link.popleft()
            self._on_link_bytes -= last.size_bytes
        if last is not None:
            self.rate.record(last.size_bytes, last.ahead_bytes, now - last.sent_at, self._bytes_max, now)

    def acknowledged(self, index: int, now: float) -> None:
        """Free the appends up to ``index``, which are on the follower's disk."""
        self.received(index, now)
        self._acknowledged_index = index
        self.in_flight_bytes -= self._refused_bytes
        self._refused_bytes = 0
        while self._appends and self._appends[0].last_index <= index:
            self.in_flight_bytes -= self._appends.popleft().size_bytes
        assert self._appends or not self.in_flight_bytes, f"{self.in_flight_bytes} bytes in flight belong to no append"
