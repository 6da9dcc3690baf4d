"""Lets a leader wait briefly for the clients that it has just answered, so that all writers share the next entry.

Clients that write in a loop otherwise fall into two groups, and each waits out the other's commit:

    without   [ a b ][ c d ][ a b ]      each write takes two commits
    with      [ a b c d ] [ a b c d ]    each write takes one

The leader does not know its clients. It *gathers* until as many writes wait as were in progress when the entry ended.
If they do not come in time, it backs off exponentially. This module does no I/O, and only speed depends on it.
"""

from __future__ import annotations

from typing import Final

from dkv.runtime.clock import NEVER

SKIPPED_ENTRIES_MAX: Final = 128
"""After repeated timeouts, the leader waits for more writes before only one in this many entries.

These waits add under 1 % to the mean latency.
"""

BACKOFF_DECAY: Final = 0.75
"""The factor by which the backoff shrinks when the awaited writes arrive in time. A timeout doubles it.

So the backoff grows if more than 30 % of the waits time out, as they do if writes arrive independently of the replies.
"""


class Gathering:
    """Decides whether the leader delays the next log entry so that more writes can join it, and how many.

    ``until`` is the end of that wait.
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
        """Begin to wait for ``expected_writes`` writes, because an entry has ended while that many were in progress.

        The number includes the writes of that entry. The wait ends at ``until`` at the latest.
        """
        if expected_writes > 1 and not self.is_backing_off:
            self._expected_writes = max(self._expected_writes, expected_writes)
            self.until = until

    def holds(self, waiting_writes: int, now: float) -> bool:
        return waiting_writes < self._expected_writes and now < self.until

    def proposed(self, writes: int) -> None:
        """End the wait, because an entry is proposed while ``writes`` are in progress."""
        if not self._expected_writes:
            self._skipped_entries = max(0, self._skipped_entries - 1)
        elif writes >= self._expected_writes:
            self._backoff_entries = int(self._backoff_entries * BACKOFF_DECAY)
        else:
            self._skipped_entries = self._backoff_entries
            self._backoff_entries = min(2 * self._backoff_entries + 1, SKIPPED_ENTRIES_MAX)
        self._expected_writes = 0
