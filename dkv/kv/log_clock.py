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

from typing import Final, NamedTuple

MARK_STEP_MS: Final = 100
"""The granularity of *marks*, the timestamps that clients attach to their calls (see ``MarkClock``).

Marks are rounded down to multiples of this value, so that a client's successive requests have identical HTTP headers. A
node can then take the parsed headers from its cache (``dkv.api.lane.heads``).
"""


class Promise(NamedTuple):
    """How long a client is guaranteed to hold a lock: ``waited_s + ttl_s`` seconds from the arrival of its request.

    ``waited_s`` is the time that has already passed while the node handled the request. ``ttl_s`` is the time that
    remains when the reply is sent.
    """

    ttl_s: float
    waited_s: float


def promise(left_ms: int, *, arrived_at: float, submitted_at: float, now: float) -> Promise:
    """Compute how long a reply may promise a client that it holds a lock.

    ``left_ms`` is the time until the lock expires, by the replicated state's clock. It must be read from a state that
    includes a log entry proposed at ``submitted_at`` or later.

    ``arrived_at`` is when the request arrived, and ``submitted_at`` is when the request's last log entry was submitted.
    Both are monotonic times, like ``now``. The two returned durations are rounded down to milliseconds, because the
    client relies on their sum.
    """
    held_ms = int((submitted_at - arrived_at) * 1000) + left_ms - 1  # The entry's own time was rounded down too.
    waited_ms = min(int((now - arrived_at) * 1000), held_ms)
    return Promise((held_ms - waited_ms) / 1000, waited_ms / 1000)


class LedTime:
    """A monotonic clock that runs only while this node knows that its Raft group has a leader with a majority.

    It never runs faster than the monotonic time ``now`` that is passed in. An election does not set it back, so keys
    still expire even if the leader keeps changing.
    """

    __slots__ = ("_lost_s", "_until")

    def __init__(self, now: float) -> None:
        self._lost_s = 0.0
        """The total time for which this clock has stood still."""
        self._until = now
        """The monotonic time at which this clock stops, unless ``run_until`` is called again."""

    def run_until(self, until: float, now: float) -> None:
        """Let the clock run until the monotonic time ``until``, at which it stops unless this is called again.

        If the previous ``until`` has already passed, the clock has been stopped since then. It resumes without catching
        up on that time.
        """
        self._lost_s += max(0.0, now - self._until)
        self._until = max(until, now)

    def at(self, now: float) -> float:
        return min(now, self._until) - self._lost_s


class LogClock:
    """One node's estimate of the *log's time*, which is the timestamp that a leader writes into each log entry.

    In all methods, ``state_ms`` is the greatest timestamp of any applied entry. ``now`` is in seconds, and must come
    from a clock that never goes back. To compute a timestamp for a new entry, take ``now`` from ``LedTime``, the clock
    that stops while there is no leader.
    """

    __slots__ = ("_ahead_ms", "_index")

    def __init__(self) -> None:
        self._index = 0
        self._ahead_ms: int | None = None
        """The offset that is added to ``now``, in milliseconds, to get a log entry's timestamp. None until
        first set.
        """

    def follow(self, index: int, state_ms: int, now: float, *, leads: bool) -> None:
        """Synchronize this clock with the applied log entries. Call this once per iteration of the Raft loop.

        ``index`` is the log index of the last applied batch, and ``state_ms`` is the newest applied timestamp. A
        follower sets its clock to ``state_ms`` whenever a new batch has been applied. The leader does not, because it
        made that timestamp itself a moment earlier. Setting the clock back to it would lose that moment with every
        batch.
        """
        if index != self._index:
            self._index = index
            if not leads:
                self.set(state_ms, now)

    def set(self, time_ms: int, now: float) -> None:
        """Set this clock to ``time_ms``, the timestamp of a log entry that was proposed before ``now``."""
        self._ahead_ms = time_ms - int(now * 1000)

    @property
    def is_set(self) -> bool:
        return self._ahead_ms is not None

    def time_ms(self, state_ms: int, now: float) -> int:
        """Return the timestamp that this node would write into the next log entry as the leader.

        ``state_ms`` is the greatest timestamp of any applied entry. If no entry has a timestamp yet, the caller passes
        the wall clock time instead.
        """
        now_ms = int(now * 1000)
        # A former leader's last entries may be applied after this leader began, and carry a later time.
        if self._ahead_ms is None or self._ahead_ms < state_ms - now_ms:
            self._ahead_ms = state_ms - now_ms
        return now_ms + self._ahead_ms


class MarkClock:
    """Generates the *marks* that one node sends to clients in its replies.

    A mark is a timestamp that a client attaches to all attempts of its next call. When a Raft group forgets old
    idempotency ids, it remembers the greatest mark among them, called its *floor*. The group refuses an unknown id
    whose mark is at or below the floor, because that write may have run already (see ``idempotency``).

    A new mark is normally the current log timestamp. If necessary, it is raised so that it is above the floors of all
    groups on this node, and at least as high as any mark that those groups have recorded. So new calls are accepted
    even if the groups' clocks differ, or if a client has sent an invented mark.
    """

    __slots__ = ("_clock",)

    def __init__(self) -> None:
        self._clock = LogClock()

    def mark(self, least: int, floor: int, now: float) -> int:
        """Return the timestamp (*mark*) that a client should attach to its next call.

        ``floor`` is the greatest mark of any forgotten idempotency id, and the result is above it. The result is also
        never below the previous one. ``least`` is the value to start from: the current log timestamp, or the newest
        recorded mark if that is greater.
        """
        above_floor = (floor // MARK_STEP_MS + 1) * MARK_STEP_MS
        time_ms = self._clock.time_ms(max(least, above_floor), now)
        return time_ms - time_ms % MARK_STEP_MS
