"""Tracks how long a node's latest disk commits took, and decides whether the disk counts as slow. Does no I/O.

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
"""The disk also counts as slow while most commits take longer than this. A thread adds about 1 % to such a commit. Run
on the event loop, such commits would hold up reads, and new connections, of which each pass of the loop accepts only a
few.
"""

KEPT_S: Final = 60.0
"""Durations are forgotten when no commit has followed for this long, since the disk may have recovered meanwhile."""


class FlushTimes:
    """The durations of the last ``SAMPLES`` commits that wrote something. Times are in seconds on the node's clock."""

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
        """Whether the disk counts as slow, so that the next commit should run in a thread."""
        return 2 * self._above_limit > SAMPLES or now < self._outlier_until

    def outlier_s(self, now: float) -> float:
        """The duration of the last commit above ``COMMIT_S_MAX``, if it was within ``SLOW_FOR_S``; otherwise 0."""
        return self._outlier_s if now < self._outlier_until else 0.0

    def recent_s(self, now: float) -> list[float]:
        """Return the durations, oldest first, or an empty list after ``KEPT_S`` without a commit. Until the process has
        made ``SAMPLES`` commits, the missing durations are 0.
        """
        if now - self._recorded_at > KEPT_S:
            return []
        return self._durations_s[self._next :] + self._durations_s[: self._next]
