"""A ``Lifetime`` tracks the earliest and the latest time at which a key or lock with a TTL may expire.

The earliest time is one TTL after the write was first sent. The latest time is harder to find, because a TTL runs only
while the cluster has a leader, and a client cannot observe that directly. But ``strong`` reads go through the log, so a
quick succession of them proves that there was a leader. Only such proven time is counted.

For example, strong reads show the key every 0.2 s from 0.0 to 2.0 s, so 2.0 s are counted. After an outage, reads show
it again at 7.0 and 7.2 s. The outage adds nothing, and 1 s is subtracted because a new leader may lose that much. So
the count is 1.0 s and then 1.2 s. An overloaded machine has the same effect as an outage.

Weaker reads are not counted. A leader that cannot commit may still serve them, although it can neither renew nor expire
a key.
"""

import math
from dataclasses import dataclass

ROUNDING_S = 0.01
"""The tolerance for rounding errors in a TTL.

Nodes round a TTL to milliseconds, and do so a few more times whenever the key moves to another Raft group.
"""
QUICK_S = 0.6
"""The maximum time between two strong reads for which the test assumes that a key's TTL kept running between them.

According to the manual, a TTL keeps running for 0.6 s even without a leader.
"""
NEW_LEADER_S = 1.0
LATE_S = 4.0
LATE_FRACTION = 0.1
"""The tolerance for a late expiry: LATE_S, plus this fraction of the time for which the TTL has provably been running.

It allows for leadership transfers and shard moves, which can delay an expiry without delaying any read.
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

        Return whether the caller may now use ``most_left_s`` to check for an overdue expiry. It may not if the read was
        sent no later than the previous one, or if a fault may have changed the nodes' clocks.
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
