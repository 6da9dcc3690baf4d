"""Tracks how long a node's latest disk commits took, and decides whether the disk counts as slow. Does no I/O.

The times have two uses. While the disk is slow, the ``Host`` commits in a thread, so that reads need not wait. And
``dkv.leadership.slowness`` compares the times of different nodes, to find a slow leader.

A commit in a thread has to wait for the GIL after each system call, and then for the event loop. If the event loop is
busy, a commit of 1 ms takes 30 ms or more. Such a commit is called *contended*. The extra time is not the disk's fault,
and must not cost the node its leadership. So in the comparison with other nodes, a contended commit counts as taking no
longer than the last uncontended one. To keep that value current, a commit occasionally runs on the event loop, which is
called a *check*.
"""

from typing import Final

from dkv.runtime.clock import NEVER

SAMPLES: Final = 5
"""How many recent disk commits are tracked.

The typical duration is their median, so even two slow outliers in a row do not change it.
"""

COMMIT_S_MAX = 0.1
SLOW_FOR_S = 5.0
"""After one commit that took longer than ``COMMIT_S_MAX``, the disk counts as slow for ``SLOW_FOR_S``."""

QUICK_S: Final = 0.001
"""The disk counts as slow if even the fastest of the recent commits took longer than this.

Commits to a slow disk run in a thread, so that reads do not wait for them. The thread adds about 10 % to a commit of
this duration.
"""

TYPICAL_S_MAX: Final = 0.008
"""The disk counts as slow if most recent commits took longer than this, even if some were fast.

This is typical of large commits. They are then moved to a thread, because on the event loop they would delay reads.
They would also delay new connections, because each iteration of the loop accepts only a few.
"""

KEPT_S: Final = 60.0
"""Durations are forgotten when no commit has followed for this long, since the disk may have recovered meanwhile."""

CONTENDED_SHARE: Final = 0.5
"""The threshold for deciding that a disk commit in a thread was slowed down by the GIL (was *contended*).

A commit counts as contended if the event loop was using the CPU for more than this fraction of the commit's duration.
That duration then says little about the disk.
"""

CHECK_FACTOR: Final = 10.0
CHECK_INTERVAL_S_MIN: Final = 0.2
"""The minimum delay before the disk's speed is measured again by running one commit on the event loop.

Such a measurement is scheduled after a commit in a thread was slowed down by the GIL. The delay is ``CHECK_FACTOR``
times the duration of that commit, but at least this value. So these measurements block the event loop for less than 10
% of the time, and for 1 % if a flush takes 2 ms.
"""


class FlushTimes:
    """The durations of the last ``SAMPLES`` commits that wrote something. Times are in seconds on the node's clock."""

    def __init__(self) -> None:
        self._durations_s = [0.0] * SAMPLES
        self._disk_times_s = [0.0] * SAMPLES
        self._next = self._above_limit = 0
        self._recorded_at = self._outlier_until = -NEVER
        self._outlier_s = self._uncontended_s = 0.0
        self._check_at = NEVER
        self.quickest_s = 0.0
        """The duration of the fastest recent commit, which approximates the time that this disk needs for a flush."""

    def record(self, duration_s: float, now: float, loop_ran_s: float = 0.0) -> None:
        """Record the duration of a disk commit. ``loop_ran_s`` is the CPU time that the event loop used meanwhile."""
        if loop_ran_s > CONTENDED_SHARE * duration_s:
            self._check_at = min(self._check_at, now + max(CHECK_FACTOR * duration_s, CHECK_INTERVAL_S_MIN))
        else:
            self._uncontended_s = duration_s
            if self.is_check_due(now):
                self._check_at = NEVER
        self._disk_times_s[self._next] = min(duration_s, self._uncontended_s)
        self.quickest_s = min(self._disk_times_s)
        replaced_s, self._durations_s[self._next] = self._durations_s[self._next], duration_s
        self._next = (self._next + 1) % SAMPLES
        self._recorded_at = now
        self._above_limit += int(duration_s > TYPICAL_S_MAX) - int(replaced_s > TYPICAL_S_MAX)
        if duration_s > COMMIT_S_MAX:
            self._outlier_s = duration_s
            self._outlier_until = now + SLOW_FOR_S

    def is_slow(self, now: float) -> bool:
        """Whether the disk counts as slow, so that the next commit should run in a thread."""
        return self.quickest_s > QUICK_S or 2 * self._above_limit > SAMPLES or now < self._outlier_until

    def is_check_due(self, now: float) -> bool:
        """Return whether the next disk commit should run on the event loop, even if the disk counts as slow.

        This is done occasionally to time the disk accurately, because a commit in a thread also waits for the GIL.
        """
        return now >= self._check_at

    def outlier_s(self, now: float) -> float:
        """Return the duration of the last disk commit that took longer than ``COMMIT_S_MAX``.

        Returns 0 if there was no such commit in the last ``SLOW_FOR_S`` seconds.
        """
        return self._outlier_s if now < self._outlier_until else 0.0

    def recent_s(self, now: float) -> list[float]:
        """Return the recent disk commit times, oldest first, for comparison with other nodes.

        The list is empty if there was no commit for ``KEPT_S``. Until the process has made ``SAMPLES`` commits, the
        missing times are 0.
        """
        if now - self._recorded_at > KEPT_S:
            return []
        return self._disk_times_s[self._next :] + self._disk_times_s[: self._next]
