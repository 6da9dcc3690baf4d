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
"""A node rounds to milliseconds, a few times for each move of a key."""
QUICK_S = 0.6
"""Two reads within this time have no gap between them that does not count: the manual counts 0.6 s without a leader."""
NEW_LEADER_S = 1.0
LATE_S = 4.0
LATE_FRACTION = 0.1
"""An expiry may be late by LATE_S and this part of the counted time, for handovers and moves that delay no read."""


@dataclass(slots=True)
class Lifetime:
    """The time to live of one write or renewal. From ``clocks_right_until_s`` on, neither bound holds."""

    ttl_s: float
    sent_s: float
    clocks_right_until_s: float
    gone_s: float = math.inf
    """When an answer first showed that it has expired."""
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
        """The longest that it may still last. Below 0 it is overdue."""
        return self.ttl_s + LATE_S - self._counted_s * (1 - LATE_FRACTION)

    def note_alive(self, sent_s: float, answered_s: float) -> bool:
        """Note a strong read that showed no expiry. Return whether ``most_left_s`` applies to that read."""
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
