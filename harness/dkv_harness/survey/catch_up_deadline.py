"""``CatchUpDeadline`` is the timeout of a command that waits for nodes to copy data."""

from __future__ import annotations

from collections.abc import Collection

from dkv.protocol.backlogs import ProgressDeadline
from dkv_harness.runtime.awake_clock import AwakeClock
from dkv_harness.survey.survey import Survey


class CatchUpDeadline:
    """A timeout that is extended while nodes make progress in catching up.

    It is a ``ProgressDeadline`` on an ``AwakeClock``, and follows the backlogs of ``nodes``, or by default of all
    nodes. Nodes before version 0.15 and other systems report no backlogs, so for them it is an ordinary timeout.
    """

    def __init__(self, timeout_s: float, nodes: Collection[str] = (), *, is_fixed: bool = False) -> None:
        self._clock = AwakeClock()
        self._began_at = self._clock()
        self._deadline = ProgressDeadline(timeout_s, self._began_at, is_fixed=is_fixed)
        self._nodes = nodes

    def observe(self, survey: Survey) -> None:
        backlogs = [backlog for member in survey.members if member.status for backlog in member.status.backlogs]
        if self._nodes:
            backlogs = [backlog for backlog in backlogs if backlog.node in self._nodes]
        self._deadline.observe(backlogs, self._clock())

    @property
    def progress(self) -> str:
        return self._deadline.progress

    @property
    def remaining_s(self) -> float:
        return self._deadline.ends_at - self._clock()

    @property
    def is_over(self) -> bool:
        return self.remaining_s <= 0

    @property
    def has_progressed(self) -> bool:
        return self._deadline.progress_at > self._began_at

    def describe_timeout(self, what: str) -> str:
        """Say how long ``what`` was waited for, and how far the transfers got."""
        timeout_s = self._deadline.timeout_s
        text = f"timed out after {timeout_s:g} s waiting for {what}"
        if self._deadline.ends_at > self._began_at + timeout_s:
            waited_s = self._clock() - self._began_at
            text = f"waited {waited_s:.0f} s for {what}, the last {timeout_s:g} s without progress"
        if self.progress:
            text += f" ({self.progress}). The copying continues, but ends only if it is faster than new writes"
        return text
