"""Leaders' reports on followers that are catching up, and a deadline that is extended while they make progress.

Adding or removing a node copies an amount of data that is not known in advance, so no fixed timeout is suitable.
Instead, commands keep waiting as long as the data left to copy (the *backlog*) shrinks. This module does no I/O.
"""

from collections.abc import Iterable

import msgspec

_MIB = 1024 * 1024


class Backlog(msgspec.Struct, frozen=True):
    """The amount of data that the follower ``node`` still has to receive from the ``leader`` of the Raft ``group``.

    ``GET /status`` lists these objects under ``backlogs``.
    """

    node: str
    group: int
    leader: str
    remaining_bytes: int
    has_snapshot: bool = False


class ProgressDeadline:
    """A deadline for followers to catch up, which is extended to ``timeout_s`` from now whenever they make progress.

    Progress means that a new transfer to a follower has begun, or that a transfer has less data left than ever before.
    So a follower that falls further behind, or keeps starting over, does not extend the deadline. With ``is_fixed``,
    the deadline is never extended.
    """

    def __init__(self, timeout_s: float, now: float, *, is_fixed: bool = False) -> None:
        self.timeout_s = timeout_s
        self.ends_at = now + timeout_s
        self.progress_at = now
        self.progress = ""
        """The running transfers, such as ``n4: 68.0 of 240.0 MiB``, or "" if there are none."""
        self._is_fixed = is_fixed
        self._least_bytes: dict[Backlog, int] = {}
        self._most_bytes: dict[Backlog, int] = {}

    def observe(self, backlogs: Iterable[Backlog], now: float) -> None:
        """Update the deadline and the progress text from the ``backlogs`` that all leaders currently report."""
        done_bytes: dict[str, int] = {}
        total_bytes: dict[str, int] = {}
        for backlog in backlogs:
            size_bytes = self._record(backlog, now)
            done_bytes[backlog.node] = done_bytes.get(backlog.node, 0) + size_bytes - backlog.remaining_bytes
            total_bytes[backlog.node] = total_bytes.get(backlog.node, 0) + size_bytes
        self.progress = ", ".join(
            f"{node}: {done_bytes[node] / _MIB:.1f} of {size_bytes / _MIB:.1f} MiB"
            for node, size_bytes in sorted(total_bytes.items())
            if size_bytes >= _MIB / 10
        )

    def _record(self, backlog: Backlog, now: float) -> int:
        """Extend the deadline if this transfer to a follower has made progress.

        Returns the largest number of remaining bytes seen so far for the transfer, which serves as its total size.
        """
        transfer = msgspec.structs.replace(backlog, remaining_bytes=0)
        if transfer not in self._least_bytes or backlog.remaining_bytes < self._least_bytes[transfer]:
            self._least_bytes[transfer] = backlog.remaining_bytes
            self.progress_at = now
            if not self._is_fixed:
                self.ends_at = now + self.timeout_s
        self._most_bytes[transfer] = max(self._most_bytes.get(transfer, 0), backlog.remaining_bytes)
        return self._most_bytes[transfer]
