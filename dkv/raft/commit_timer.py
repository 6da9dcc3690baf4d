"""Times a leader's commits, to tell links with a long delay from links that its own data has filled.

Under a steady load the two look alike: many bytes are in flight, and commits are slow. They differ in how that began.
On a full link, a commit takes longer in proportion to the bytes in flight. On a delayed link, the first slow commit had
few bytes in flight, and the bytes grew afterwards. This module does no I/O, and it affects only who leads.
"""

from typing import Final

SIMILAR_FACTOR: Final = 3.0
"""Two commits took a similar time if they differ by less than this factor.

A delay that begins during a commit affects only the reply, so that commit takes half as long as the later ones.
"""

NOISE_FACTOR: Final = 3.0
"""On a full link, the bytes in flight and the time grow alike. A delay shows if the bytes grow this much more."""


class CommitTimer:
    """Times one entry at a time, from sending it to its commit."""

    def __init__(self) -> None:
        self.is_delayed = False
        """Whether the latest commit took about as long as an earlier one with far fewer bytes in flight."""
        self.earlier_index = 0
        """The entry that was timed before the latest one. A follower that merely answers last has this entry."""
        self.is_running = False
        self._latest_index = 0
        self._index = 0
        self._in_flight_bytes = 0
        self._sent_at = 0.0
        # The commit with the fewest bytes in flight, among the latest commits that took a similar time.
        self._lightest_bytes = 0
        self._lightest_s = 0.0

    def start(self, index: int, in_flight_bytes: int, now: float) -> None:
        """Begin to time the entry ``index``. ``in_flight_bytes`` counts all links, which may share one uplink."""
        self.is_running = True
        self._index = index
        self._in_flight_bytes = in_flight_bytes
        self._sent_at = now

    def committed(self, commit_index: int, now: float) -> None:
        if not self.is_running or commit_index < self._index:
            return
        self.is_running = False
        self.earlier_index = self._latest_index
        self._latest_index = self._index
        took_s = now - self._sent_at
        is_similar = self._lightest_s / SIMILAR_FACTOR < took_s < self._lightest_s * SIMILAR_FACTOR
        if not is_similar or self._in_flight_bytes <= self._lightest_bytes:
            self._lightest_bytes = self._in_flight_bytes
            self._lightest_s = took_s
        slowdown = took_s / self._lightest_s if took_s > self._lightest_s else 1.0
        self.is_delayed = self._in_flight_bytes > NOISE_FACTOR * slowdown * self._lightest_bytes
