"""The clocks by which keys, locks and idempotency ids expire.

Wall clocks can be set, and no two machines agree. Expiry needs only the time that has passed, so it uses these clocks.
Each is derived from those before it:

1. *Monotonic time* is the machine's own. The timeouts of requests use it.
2. *Time with a leader* (``LedTime``) is monotonic time that stands still while this node knows of no leader with a
   majority, because no client can renew a key then.
3. *The log's time* (``LogClock``) is the timestamp that a leader writes into each entry. A new leader continues from
   its newest entry, at the rate of its time with a leader.
4. *The state's clock* is the greatest timestamp of any applied entry. Keys and locks expire by it, and so at the same
   index on every node.
5. *The clock of marks* (``MarkClock``) follows the log's time, and is sent to clients. Nothing expires by it.

Invariant: from one committed entry to any later one, the state's clock advances by no more than the monotonic time
between their proposals. So a key may live longer than its time to live, but never shorter.

The invariant does not cover a node's estimate of the log's time between entries. That estimate stands still while the
node is paused or cut off, although another leader may go on. So the remaining time of a lock that a reply guarantees
is counted from an entry, in monotonic time (``promise``).
"""

from __future__ import annotations

from typing import Final, NamedTuple

MARK_STEP_MS: Final = 100
"""Marks (see ``MarkClock``) are rounded down to multiples of this. Successive requests then have identical HTTP
headers, whose parsed form a node caches (``dkv.api.lane.heads``).
"""


class Promise(NamedTuple):
    """How long a reply guarantees that a lock is held: for ``waited_s + ttl_s`` from the request's arrival.

    ``waited_s`` of that time has passed at the node, and ``ttl_s`` is left.
    """

    ttl_s: float
    waited_s: float


def promise(left_ms: int, *, arrived_at: float, submitted_at: float, now: float) -> Promise:
    """Return how long a reply may guarantee a lock that expires in ``left_ms`` on the state's clock.

    ``arrived_at`` is when the request arrived, and ``submitted_at`` when it submitted its last entry. The state must
    include an entry that was proposed then or later. These times and ``now`` are monotonic. Both results are rounded
    down to milliseconds, because the caller relies on their sum.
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
        """The total time for which this clock has stood still."""
        self._until = now
        """The monotonic time at which this clock stops, unless ``run_until`` is called again."""

    def run_until(self, until: float, now: float) -> None:
        """Let the clock run from ``now`` to ``until``.

        If the previous ``until`` has passed, the clock has stood still since then, and does not make up that time.
        """
        self._lost_s += max(0.0, now - self._until)
        self._until = max(until, now)

    def at(self, now: float) -> float:
        return min(now, self._until) - self._lost_s


class LogClock:
    """One node's estimate of the log's time.

    In all methods ``state_ms`` is the state's clock. ``now`` is in seconds, and comes from a clock that never goes
    back: from ``LedTime`` where the result is written into entries.
    """

    __slots__ = ("_ahead_ms", "_index")

    def __init__(self) -> None:
        self._index = 0
        self._ahead_ms: int | None = None
        """How far the log's time is ahead of ``now``. None until this clock is set."""

    def follow(self, index: int, state_ms: int, now: float, *, leads: bool) -> None:
        """Synchronize with the state's clock. Call once per turn (a pass of the node's Raft work).

        ``index`` is that of the last applied batch. A new batch sets this clock, unless this node leads. A leader's own
        batch got its timestamp a moment before it was applied, so setting the clock would lose that moment each time.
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
        """Return the timestamp for the next entry, if this node leads.

        If the log has no time yet, the caller passes the wall clock as ``state_ms``.
        """
        now_ms = int(now * 1000)
        # A former leader's last entries may be applied after this leader began, and carry a later time.
        if self._ahead_ms is None or self._ahead_ms < state_ms - now_ms:
            self._ahead_ms = state_ms - now_ms
        return now_ms + self._ahead_ms


class MarkClock:
    """Gives out the *marks* in one node's replies.

    A mark is a timestamp that a client attaches to all attempts of its next call. A group that has forgotten old
    idempotency ids remembers the greatest mark among them, which is its *floor*. It refuses an unknown id with a mark
    at or below the floor, because that write may have run already (see ``idempotency``).

    So a new mark must be above the floors of all of this node's groups. It is the log's time, raised to the newest mark
    that a group has recorded and above every floor. New calls are thus accepted even if the groups' clocks differ, or a
    client has made up a mark.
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
