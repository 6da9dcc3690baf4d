"""Lets a leader wait briefly for the clients that it has just answered, so that all writers share the next entry.

Without the wait, clients that write in a loop split into two sets, and each set waits for the other's commit. With the
clients a to d, and one log entry in each pair of brackets:

- Without the wait: [ a b ][ c d ][ a b ]. Each write takes two commits.
- With the wait: [ a b c d ] [ a b c d ]. Each write takes one commit.

The leader does not know its clients, so it counts writes. When an entry is done, it notes how many writes were in
progress, and waits (*gathers*) until that many are queued again. If they do not arrive in time, it skips the wait for
an exponentially growing number of entries. This module does no I/O, and only speed depends on it.
"""

from typing import Final

from dkv.runtime.clock import NEVER

SKIPPED_ENTRIES_MAX: Final = 128
"""The limit of the backoff: the maximum number of consecutive log entries that are proposed without waiting.

The leader backs off when its waits for more writes keep timing out. At this limit, the remaining waits add under 1 % to
the mean latency.
"""

BACKOFF_DECAY: Final = 0.75
"""The factor by which the backoff shrinks when a wait for more writes succeeds. A timeout doubles the backoff.

The backoff is the number of log entries that the leader proposes without waiting. It grows overall if more than 30 % of
the waits time out. That happens when clients do not write in response to their replies, so that waiting is useless.
"""


class Gathering:
    """Decides whether the leader delays the next log entry so that more writes can join it, and for how many writes.

    ``until`` is the time at which the current wait ends.
    """

    __slots__ = ("_backoff_entries", "_expected_writes", "_skipped_entries", "until")

    def __init__(self) -> None:
        self.until = -NEVER
        self._expected_writes = 0
        self._backoff_entries = 0
        self._skipped_entries = 0

    @property
    def is_backing_off(self) -> bool:
        return self._skipped_entries > 0

    def begin(self, expected_writes: int, until: float) -> None:
        """Start delaying the next log entry until ``expected_writes`` writes are queued, or until the time ``until``.

        Call this when an entry is done. ``expected_writes`` is the number of writes that were in progress at that
        moment, including those in the entry.
        """
        if expected_writes > 1 and not self.is_backing_off:
            self._expected_writes = max(self._expected_writes, expected_writes)
            self.until = until

    def holds(self, waiting_writes: int, now: float) -> bool:
        return waiting_writes < self._expected_writes and now < self.until

    def proposed(self, writes: int) -> None:
        """Record that an entry is proposed, which ends the wait for more writes.

        ``writes`` is the number of writes in progress. If it is lower than expected, the wait has failed and the
        backoff grows.
        """
        if not self._expected_writes:
            self._skipped_entries = max(0, self._skipped_entries - 1)
        elif writes >= self._expected_writes:
            self._backoff_entries = int(self._backoff_entries * BACKOFF_DECAY)
        else:
            self._skipped_entries = self._backoff_entries
            self._backoff_entries = min(2 * self._backoff_entries + 1, SKIPPED_ENTRIES_MAX)
        self._expected_writes = 0
