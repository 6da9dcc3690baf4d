"""The durations of a node's latest commits to its disk, and whether the disk counts as slow. Pure.

The ``Host`` commits in a thread while the disk is slow, and ``dkv.raft.slowness`` compares the times between nodes.
"""

from __future__ import annotations

from typing import Final

from dkv.runtime.clock import NEVER

SAMPLES: Final = 5
"""The typical duration is the median of this many commits, so two outliers in a row change nothing."""

COMMIT_S_MAX, SLOW_FOR_S = 0.1, 5.0
"""After one commit that took longer than ``COMMIT_S_MAX``, the disk counts as slow for ``SLOW_FOR_S``."""

TYPICAL_S_MAX: Final = 0.008
"""The disk also counts as slow while most commits take longer than this. A thread adds about 1 % to such a commit. On
the event loop it would limit the node to some 400 new connections a second, since each pass of the loop accepts one.
"""

KEPT_S: Final = 60.0
"""Durations are forgotten when no commit has followed for this long, since the disk may have recovered meanwhile."""


class FlushTimes:
    """The last ``SAMPLES`` durations of commits that wrote something. Times are the clock's seconds."""

    def __init__(self) -> None:
        self._durations_s = [0.0] * SAMPLES
        self._next = self._above_limit = 0
        self._recorded_at = self._outlier_until = -NEVER
        self._outlier_s = 0.0

    def record(self, duration_s: float, now: float) -> None:
        replaced_s, self._durations_s[self._next] = self._durations_s[self._next], duration_s
        self._next, self._recorded_at = (self._next + 1) % SAMPLES, now
        self._above_limit += int(duration_s > TYPICAL_S_MAX) - int(replaced_s > TYPICAL_S_MAX)
        if duration_s > COMMIT_S_MAX:
            self._outlier_s, self._outlier_until = duration_s, now + SLOW_FOR_S

    def is_slow(self, now: float) -> bool:
        """Whether the next commit should leave the event loop free."""
        return 2 * self._above_limit > SAMPLES or now < self._outlier_until

    def outlier_s(self, now: float) -> float:
        """The duration of the last commit above ``COMMIT_S_MAX``, if it was within ``SLOW_FOR_S``; otherwise 0."""
        return self._outlier_s if now < self._outlier_until else 0.0

    def recent_s(self, now: float) -> list[float]:
        """The durations, the oldest first. Commits that a new process has not made yet count as 0."""
        if now - self._recorded_at > KEPT_S:
            return []
        return self._durations_s[self._next :] + self._durations_s[: self._next]
