"""Estimates how far a follower's state is behind its leader's, from the commit indexes that it receives.

For example, a follower receives commit index 90 at time 1, and commit index 100 at time 2. Once it has applied entry
90, its state is *current as of* time 1. The time that a message spent in the network is not known here (see
``dkv.store.freshness``). This module does no I/O.
"""

from __future__ import annotations

from typing import Final

from dkv.runtime.clock import NEVER

SILENCE_S: Final = 0.3
"""A gap between the leader's messages counts as an interruption if it exceeds this time, which is three heartbeats."""

BACKLOG_S: Final = 1.0
"""For how long after a gap in the leader's messages the arriving messages are assumed to be delayed ones.

They may have been queued during the whole gap, as happens after a process pause or a broken link.
"""


class Lag:
    """Tracks how up to date a follower's state is, from the commit indexes that the leader sends.

    It keeps two commit indexes, each with the time of its arrival: an older one that the follower is working towards,
    and the latest one.
    """

    def __init__(self) -> None:
        self._current_at = -NEVER
        self._awaited_index = self._latest_index = 0
        self._awaited_at = self._latest_at = -NEVER
        self.backlog_since = NEVER
        """The start of the recent gap in the leader's messages, since when the latest messages may have been queued.

        It is ``NEVER`` if the latest messages did not follow such a gap.
        """
        self._backlog_ends = -NEVER

    def heard(self, commit_index: int, applied_index: int, now: float) -> None:
        if -NEVER < self._latest_at < now - SILENCE_S:
            self.backlog_since = min(self.backlog_since, self._latest_at)
            self._backlog_ends = now + BACKLOG_S
        elif now > self._backlog_ends:
            self.backlog_since = NEVER
        self._current_at = self.current_at(applied_index)
        self._latest_index = max(self._latest_index, commit_index)  # A new leader may not know all that is committed.
        self._latest_at = now
        if self._awaited_index <= applied_index:
            self._awaited_index = self._latest_index
            self._awaited_at = now

    def deposed(self, commit_index: int, applied_index: int, led_until: float) -> None:
        """Record this replica's last commit index as leader, when it loses the leadership.

        That index was current at ``led_until``. It did not come in a message, so it cannot have been delayed in a
        queue.
        """
        self.heard(commit_index, applied_index, led_until)
        self.backlog_since = NEVER

    def current_at(self, applied_index: int) -> float:
        """Return the time as of which a state that has applied up to ``applied_index`` is known to be up to date."""
        if applied_index >= self._latest_index:
            return self._latest_at
        if applied_index >= self._awaited_index:
            return self._awaited_at
        return self._current_at
