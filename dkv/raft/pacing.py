"""Throttles the writes on a node of a sharded cluster that is short of CPU, so that they form larger batches.

With many Raft groups the entries are small, and one entry with its fsyncs costs as much as a dozen sets. A throttled
node therefore lets all its groups propose together, once per period. This adds no delay, because the writes would
otherwise spend that time waiting for a CPU. A node with spare CPU time is never throttled. Reads, votes and the steps
of transactions are never throttled either.

The ``Host`` has one ``Pacing``, and each ``GroupStore`` asks it before it proposes. This module does no I/O.
"""

from typing import Final

from dkv.runtime.clock import NEVER

WINDOW_S: Final = 0.2
"""The time over which the shortage of CPU is measured: several periods of a cgroup's CPU quota."""

WAITING_SHARE_MIN = 0.3
"""A node throttles its writes only if it spends more than this fraction of the time waiting for a CPU.

For comparison, five busy nodes on two cores wait for half of the time. Throttling reduces the waiting, so the threshold
is set lower than that. Otherwise the throttling would switch itself off again.
"""

PERIOD_S = 0.01
PERIOD_S_MAX = 0.06
"""The maximum interval between a throttled node's batches of writes.

The interval is ``PERIOD_S`` times the ratio of the node's time waiting for a CPU to its running time. It reaches this
maximum when the node gets a seventh of a core or less.
"""

WRITES_MIN = 8
WRITE_S = 0.0007
"""Limits the interval between a throttled node's batches to this many seconds per concurrent write.

With few clients, a long interval would only delay their next writes while the node sat idle. For the same reason, a
node throttles only if one of its Raft groups had at least ``WRITES_MIN`` concurrent writes in the last measurement
window.
"""


class Pacing:
    """Throttles the writes of a node that is short of CPU, so that they form larger batches.

    The interval between batches is derived from the node's CPU times. ``until`` is the time at which the next writes
    may be proposed. Times are in seconds on the node's clock.
    """

    __slots__ = ("_due", "_ran_s", "_since", "_turn", "_waited_s", "_writes_max", "period_s", "until")

    def __init__(self) -> None:
        self.period_s = self._ran_s = self._waited_s = 0.0
        self.until = self._since = self._due = -NEVER
        self._turn = -1
        self._writes_max = 0

    def is_due(self, now: float) -> bool:
        """Whether ``observe`` should be called."""
        return now >= self._due

    def observe(self, now: float, ran_s: float, waited_s: float) -> None:
        """Recompute the interval between batches of writes from the node's CPU times.

        ``ran_s`` is the total time that the node has run on a CPU since it started. ``waited_s`` is the total time that
        it has waited for one.
        """
        ran = ran_s - self._ran_s
        waited = waited_s - self._waited_s
        is_short = waited > WAITING_SHARE_MIN * (now - self._since) and ran > 0 and self._writes_max >= WRITES_MIN
        self.period_s = min(PERIOD_S * waited / ran, WRITE_S * self._writes_max, PERIOD_S_MAX) if is_short else 0.0
        self._since = now
        self._due = now + WINDOW_S
        self._ran_s = ran_s
        self._waited_s = waited_s
        self._writes_max = 0

    def holds(self, now: float, turn: int) -> bool:
        """Return whether writes must wait for the end of the current throttling interval.

        ``turn`` is the number of the current iteration of the Raft loop. Once one group has proposed in an iteration,
        all groups may propose in that iteration.
        """
        return now < self.until and turn != self._turn

    def proposed(self, now: float, turn: int, writes: int) -> None:
        """Record that a Raft group has proposed an entry. ``writes`` is the number of writes that it has in progress.

        If the previous throttling interval has ended, the next one starts now.
        """
        self._writes_max = max(self._writes_max, writes)
        if self.period_s and now >= self.until:
            self.until = now + self.period_s
            self._turn = turn
