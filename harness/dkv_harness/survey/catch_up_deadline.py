"""``CatchUpDeadline`` is the timeout of a command that waits for nodes to copy data."""

from collections.abc import Collection

from dkv.protocol.backlogs import ProgressDeadline
from dkv_harness.runtime.awake_clock import AwakeClock
from dkv_harness.survey.survey import Survey


class CatchUpDeadline:
    """A timeout that is extended for as long as lagging nodes keep catching up.

    It tracks how much data each of ``nodes`` still has to copy, or by default each node of the cluster. Nodes older
    than version 0.15 and systems other than dkv do not report that, so for them it is an ordinary timeout. It is
    implemented as a ``ProgressDeadline`` on an ``AwakeClock``.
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
        """Return the message for an expired timeout: how long the wait for ``what`` lasted, and how far the data
        transfers got.
        """
        timeout_s = self._deadline.timeout_s
        text = f"timed out after {timeout_s:g} s waiting for {what}"
        if self._deadline.ends_at > self._began_at + timeout_s:
            waited_s = self._clock() - self._began_at
            text = f"waited {waited_s:.0f} s for {what}, the last {timeout_s:g} s without progress"
        if self.progress:
            text += f" ({self.progress}). The copying continues, but ends only if it is faster than new writes"
        return text
