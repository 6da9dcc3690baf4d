"""The three clocks by which keys and locks expire, and how they relate.

Wall clocks can be set, and no two machines agree. Times to live and the age of idempotency ids need only the time that
has passed, which is measured in three steps:

- *Monotonic time* is the machine's. Requests and their callers live by it.
- *Time with a leader* (``LedTime``) is monotonic time, less the time in which this node knew of no leader with a
  majority. No client could have renewed a key then.
- *The log's time* is what leaders write into their entries. A leader continues from the newest entry of its log, at
  the rate of its time with a leader (``LogClock``). The *state's clock* is the greatest time of any applied entry.

Invariant: from one committed entry to any later one, the state's clock advances by no more than the monotonic time
between their proposals. So a key may live longer than its time to live, but never shorter.

The invariant says nothing of a node's estimate between entries. That estimate stands still while the node is paused or
cut off, though another leader may go on. So a promise to a caller is counted from an entry, in monotonic time
(``promise``).
"""

from __future__ import annotations

from typing import Final, NamedTuple

MARK_STEP_MS: Final = 100
"""Marks (the times at which clients' calls begin, see ``idempotency``) are rounded down to multiples of this.
Successive requests then have identical HTTP headers, whose parsed form a node caches (``dkv.api.lane.heads``).
"""


class Promise(NamedTuple):
    """A lock is held for ``waited_s + ttl_s`` from when its request arrived, and ``ttl_s`` of that time is left."""

    ttl_s: float
    waited_s: float


def promise(left_ms: int, *, arrived_at: float, submitted_at: float, now: float) -> Promise:
    """Return what an answer may promise of a lock that has ``left_ms`` to go on the state's clock.

    The state must include an entry that was proposed at ``submitted_at`` or later. All three times are monotonic. Both
    results are rounded down to milliseconds, since the caller relies on their sum.
    """
    held_ms = int((submitted_at - arrived_at) * 1000) + left_ms - 1  # The entry's own time was rounded down too.
    waited_ms = min(int((now - arrived_at) * 1000), held_ms)
    return Promise((held_ms - waited_ms) / 1000, waited_ms / 1000)


class LedTime:
    """A monotonic clock that runs only while this node knows that its group has a leader with a majority.

    It never runs faster than the monotonic time ``now`` that it is given, and no election sets it back. So a key
    expires even if leaders keep changing.
    """

    __slots__ = ("_lost_s", "_until")

    def __init__(self, now: float) -> None:
        self._lost_s = 0.0
        self._until = now

    def run_until(self, until: float, now: float) -> None:
        """Let the clock run from ``now`` to ``until``. If the previous ``until`` has passed, the time since then does
        not count.
        """
        self._lost_s += max(0.0, now - self._until)
        self._until = max(until, now)

    def at(self, now: float) -> float:
        return min(now, self._until) - self._lost_s


class LogClock:
    """One node's estimate of the log's time.

    In all methods ``state_ms`` is the state's clock, and ``now`` is monotonic time in seconds (for entries, that
    of ``LedTime``).
    """

    __slots__ = ("_ahead_ms", "_index")

    def __init__(self) -> None:
        self._index = 0
        self._ahead_ms: int | None = None
        """How far the time of entries is ahead of the monotonic clock."""

    def follow(self, index: int, state_ms: int, now: float, *, leads: bool) -> None:
        """Synchronize with the state's clock. Call once per turn (a pass of the node's Raft work).

        ``index`` is that of the last applied batch. Only a batch from another leader sets this clock. A batch of our
        own got its time a moment before it was applied, so following it would lose that moment with each entry.
        """
        if index != self._index:
            self._index = index
            if not leads:
                self.set(state_ms, now)

    def set(self, time_ms: int, now: float) -> None:
        """Continue from ``time_ms``, the time of an entry that was proposed before ``now``."""
        self._ahead_ms = time_ms - int(now * 1000)

    @property
    def is_set(self) -> bool:
        return self._ahead_ms is not None

    def time_ms(self, state_ms: int, now: float) -> int:
        """The time for the next entry, if this node leads.

        If the log has no time yet, the caller passes the wall clock as ``state_ms``.
        """
        now_ms = int(now * 1000)
        # A former leader's last entries may be applied after this leader began, and carry a later time.
        if self._ahead_ms is None or self._ahead_ms < state_ms - now_ms:
            self._ahead_ms = state_ms - now_ms
        return now_ms + self._ahead_ms


class MarkClock:
    """Gives out the marks in one node's replies, which clients attach to their next calls (see ``idempotency``).

    A mark is the log's time, but never less than a mark that this node's groups have recorded, and always above their
    floors (the greatest marks that they have forgotten). So new calls are accepted even if the groups' clocks differ,
    or a client has made up a mark.
    """

    __slots__ = ("_clock",)

    def __init__(self) -> None:
        self._clock = LogClock()

    def mark(self, least: int, floor: int, now: float) -> int:
        """Return a mark that is above ``floor``, and never less than the previous mark.

        ``least`` is the log's time, or the newest recorded mark if that is greater.
        """
        above_floor = (floor // MARK_STEP_MS + 1) * MARK_STEP_MS
        time_ms = self._clock.time_ms(max(least, above_floor), now)
        return time_ms - time_ms % MARK_STEP_MS
