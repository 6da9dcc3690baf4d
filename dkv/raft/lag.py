"""Tells how far a follower's state is behind its leader's, by the commit indexes that it hears. Does no I/O.

A follower hears commit index 90 at the time 1, and 100 at the time 2. Once it has applied 90, its state is *current as
of* the time 1. The time that a message took to arrive is not known here (``dkv.store.freshness``).
"""

from __future__ import annotations

from typing import Final

from dkv.runtime.clock import NEVER

SILENCE_S: Final = 0.3
"""A leader that was not heard for this long, three heartbeats, has fallen silent."""

BACKLOG_S: Final = 1.0
"""Messages that arrive within this time after a silence may have waited throughout it, as after a pause or a cut."""


class Lag:
    """Keeps two commit indexes, each with its time: the one that is awaited, and the latest."""

    def __init__(self) -> None:
        self._current_at = -NEVER
        self._awaited_index = self._latest_index = 0
        self._awaited_at = self._latest_at = -NEVER
        self.backlog_since = NEVER
        """Since when the latest messages may have waited, or NEVER if they followed no silence."""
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
        """Note this replica's own last commit index as the leader, which has waited nowhere."""
        self.heard(commit_index, applied_index, led_until)
        self.backlog_since = NEVER

    def current_at(self, applied_index: int) -> float:
        """The time as of which a state with this index is current."""
        if applied_index >= self._latest_index:
            return self._latest_at
        if applied_index >= self._awaited_index:
            return self._awaited_at
        return self._current_at
