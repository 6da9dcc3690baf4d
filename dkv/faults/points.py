"""Crash points: named places in the code at which a test can make the node kill itself.

Only code that does I/O has such points: the storage, the files, and the loop that drives Raft. A point's name says how
far an operation has got, as in ``apply.after``.
"""

import os
import signal
from collections.abc import Callable, Mapping

Hit = Callable[[str], None]
"""The function that code calls when it reaches a crash point."""

POINTS = {
    "fsync": "About to flush a file or a directory: what was written to it since the last time is not durable.",
    "append.before_commit": "Entries were appended in this turn; their transaction has not begun.",
    "append.after_commit": "Entries are durable; nobody was told.",
    "vote.before_commit": "The term or the vote changed in this turn; its transaction has not begun.",
    "vote.after_commit": "Term and vote are durable; no vote and no request for one has left.",
    "trim.before_commit": "A checkpoint is durable; the log that it covers is still there.",
    "trim.after_commit": "The log begins later; its rows before that are debris.",
    "checkpoint.before_rename": "A checkpoint's bytes are durable; it bears no name.",
    "checkpoint.after_rename": "A checkpoint and its name are durable; the log was not trimmed.",
    "checkpoint.before_discard": "A newer checkpoint is durable; the older ones are about to be deleted.",
    "snapshot.before_rename": "A snapshot from the leader is verified and durable; it bears no name.",
    "snapshot.after_rename": "A snapshot and its name are durable; log and machine are still the former ones.",
    "snapshot.before_install": "A snapshot's machine is in place; the log's reset to it is not durable.",
    "snapshot.after_install": "The log's reset to a snapshot is durable; the leader was not told.",
    "send.before": "The turn is durable; the frames for one more peer are about to leave.",
    "send.after": "All frames of the turn were handed to the links; no client was answered.",
    "answer.before": "A turn is durable and its frames have left; whoever waits for it is about to be answered.",
    "apply.before": "An entry is committed; this node is about to apply it.",
    "apply.after": "An entry is applied in memory; nobody was told.",
}
"""Maps the name of each crash point to a description of the node's state when it reaches that point.

In the descriptions, a *turn* is one iteration of the loop that drives Raft: it writes to disk, sends messages to peers,
and then answers clients.
"""


def kill_self() -> None:
    """Kill this process with SIGKILL, so that no handler runs and nothing is flushed."""
    os.kill(os.getpid(), signal.SIGKILL)


def pass_by(name: str) -> None:
    """Do nothing. This is the crash point callback (``Hit``) of a node that has no fault injection."""


class Points:
    """Counts how often each crash point is reached, and kills the process at a point that a test has armed.

    One iteration of the Raft loop passes a dozen points, so ``hit`` takes no lock. It is still thread-safe, because the
    interpreter does not release the GIL while the counter is incremented.
    """

    def __init__(self, kill: Callable[[], None] = kill_self) -> None:
        self._kill = kill
        self._hits = dict.fromkeys(POINTS, 0)
        self._armed: dict[str, tuple[int, int]] = {}

    def arm(self, wanted: Mapping[str, Mapping[str, int]]) -> None:
        """Arm points, given as ``{point: {"kill_at": k}}``, to kill the process at the k-th hit from now.

        This replaces all armed points. An invalid document raises ``ValueError`` and changes nothing.
        """
        checked = {name: _kill_at(name, order) for name, order in wanted.items()}
        self._armed = {name: (k, self._hits[name] + k) for name, k in checked.items()}

    def hit(self, name: str) -> None:
        """Count a hit of the point ``name``, and kill the process if the point is armed for this hit."""
        assert name in self._hits, f"{name} is not a crash point"
        self._hits[name] = hits = self._hits[name] + 1
        armed = self._armed
        if name in armed and hits >= armed[name][1]:  # Not ``==``: another thread may have hit it during ``arm``.
            del armed[name]
            self._kill()

    def status(self) -> dict[str, dict[str, int]]:
        """Return the armed crash points, in the form in which they were passed to ``arm``."""
        return {name: {"kill_at": k} for name, (k, _) in self._armed.items()}

    def hits(self) -> dict[str, int]:
        """Return how often each crash point was reached since the start, including points with a count of 0."""
        return dict(self._hits)


def _kill_at(name: str, order: object) -> int:
    if name not in POINTS:
        raise ValueError(f"there is no crash point {name!r}; the crash points are: {', '.join(POINTS)}")
    k = order.get("kill_at") if isinstance(order, Mapping) and len(order) == 1 else None
    if not isinstance(k, int) or isinstance(k, bool) or k < 1:
        raise ValueError(f'{name}: expected {{"kill_at": N}} with a whole number N of at least 1, got {order!r:.100}')
    return k
