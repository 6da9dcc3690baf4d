"""A ``Lifetime`` bounds when a key or a lock with a time to live may be gone, and when it must be.

The lower bound is plain: the time to live, from when the write was first sent. The upper bound counts only time with a
leader, which a client cannot see. But reads through the log (``strong``) in quick succession prove it:

    reads that show the key   0.0  0.2  0.4 … 2.0      (outage)      7.0  7.2
    time that has counted     0.0  0.2  0.4 … 2.0                    1.0  1.2

The outage adds nothing, and takes back the second that a new leader may lose. A starved machine looks like an outage.
Other reads prove too little: a leader that cannot commit may serve them, but can neither renew nor expire a key.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

ROUNDING_S = 0.01
"""The tolerance for rounding in a TTL. A node rounds it to milliseconds, a few times whenever the key moves."""
QUICK_S = 0.6
"""If two successive strong reads lie within this time, all the time between them counts towards a key's TTL.

According to the manual, a TTL keeps running for 0.6 s without a leader.
"""
NEW_LEADER_S = 1.0
LATE_S = 4.0
LATE_FRACTION = 0.1
"""An expiry may be late by LATE_S plus this fraction of the time that has provably counted towards the TTL.

That allows for leadership transfers and shard moves that delay no read.
"""


@dataclass(slots=True)
class Lifetime:
    """Tracks the earliest and the latest time at which the TTL of one write or renewal may expire.

    From ``clocks_right_until_s`` on, a fault may have changed the nodes' clocks, so neither bound applies.
    """

    ttl_s: float
    sent_s: float
    clocks_right_until_s: float
    gone_s: float = math.inf
    """When an answer first showed that the key or lock had expired, or infinity if none has yet."""
    _counted_s: float = 0.0
    _last_sent_s: float = -math.inf

    def least_left_s(self, now_s: float) -> float:
        if now_s >= self.clocks_right_until_s:
            return 0.0
        return self.sent_s + self.ttl_s - ROUNDING_S - now_s

    def may_be_over(self, now_s: float) -> bool:
        return self.least_left_s(now_s) <= 0

    @property
    def most_left_s(self) -> float:
        """The maximum time for which the key or lock may still exist. A negative value means that its expiry is
        overdue.
        """
        return self.ttl_s + LATE_S - self._counted_s * (1 - LATE_FRACTION)

    def note_alive(self, sent_s: float, answered_s: float) -> bool:
        """Record a strong read that showed that the key or lock still exists.

        Return whether that read may be checked against ``most_left_s``.
        """
        if sent_s <= self._last_sent_s or answered_s >= self.clocks_right_until_s:
            return False
        if answered_s - self._last_sent_s <= QUICK_S:
            self._counted_s += sent_s - self._last_sent_s
        else:
            self._counted_s = max(0.0, self._counted_s - NEW_LEADER_S)
        self._last_sent_s = sent_s
        return True

    def note_gone(self, answered_s: float) -> None:
        self.gone_s = min(self.gone_s, answered_s)
