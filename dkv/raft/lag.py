"""Estimates how far a follower's state is behind its leader's, from the commit indexes that it receives.

For example, a follower receives commit index 90 at time 1, and commit index 100 at time 2. Once it has applied entry
90, its state is *current as of* time 1. The time that a message spent in the network is not known here (see
``dkv.store.freshness``). This module does no I/O.
"""

from typing import Final

from dkv.runtime.clock import NEVER

SILENCE_S: Final = 0.3
"""A gap between the leader's messages counts as an interruption if it exceeds this time, which is three heartbeats."""

BACKLOG_S: Final = 1.0
"""How long after a gap in the leader's messages the follower assumes that arriving messages are old.

After a process pause or a broken link, the first messages to arrive may have been queued for the whole gap.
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
        """The earliest time at which the leader's latest messages may have been sent, if they arrived just after a gap.

        This is the start of that gap, because the messages may have been queued throughout it. It is ``NEVER`` if there
        was no recent gap.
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
        """Start tracking the lag when this replica stops being the leader.

        Its own ``commit_index`` is recorded as having been up to date at the time ``led_until``. Unlike an index
        received from a leader, it cannot have been delayed in a queue.
        """
        self.heard(commit_index, applied_index, led_until)
        self.backlog_since = NEVER

    def current_at(self, applied_index: int) -> float:
        """Return the last time at which a state with entries applied up to ``applied_index`` is known to have been
        current.
        """
        if applied_index >= self._latest_index:
            return self._latest_at
        if applied_index >= self._awaited_index:
            return self._awaited_at
        return self._current_at
