"""Detects that a node no longer gets its cluster's changes, which to a watcher looks like a quiet cluster. Pure.

The proof of contact is a linearizable read: when it ends, all that was committed before it began is applied here. A
leader's heartbeats would prove less, since a node that cannot answer them may receive them and still fall behind. Time
is counted in the watchers' beats, so a process that was paused does not blame the cluster for it.
"""

from __future__ import annotations

from dkv.errors import DkvError
from dkv.watch.watchers import BEAT_S

PROBE_BEATS = round(1.0 / BEAT_S)
"""The number of beats between two reads. One read serves all watchers of the node."""

CUT_OFF_S = 4.0
"""A node without a successful read for this long is cut off: a second between two reads, and time for two elections."""
CUT_OFF_BEATS = round(CUT_OFF_S / BEAT_S)


class Contact:
    """Schedules the reads that prove a node's contact with the home group's leader, and tracks the last success."""

    def __init__(self) -> None:
        self._beats = self._proven_beat = 0

    def beat(self) -> Probe | None:
        """Count a beat of ``BEAT_S``, and return the ticket for a read if one is due."""
        self._beats += 1
        return None if self._beats % PROBE_BEATS else self.probe()

    def probe(self) -> Probe:
        """Return the ticket for a read that begins now."""
        return Probe(self, self._beats)

    def prove(self, beat: int) -> None:
        """Note that a read which began at this beat has succeeded."""
        self._proven_beat = max(self._proven_beat, beat)

    @property
    def is_overdue(self) -> bool:
        """Whether a successful read is overdue. A new watch then waits for a read of its own."""
        return self._beats - self._proven_beat >= 2 * PROBE_BEATS

    @property
    def is_cut_off(self) -> bool:
        return self._beats - self._proven_beat >= CUT_OFF_BEATS


class Probe:
    """The ticket of one read, which reports a success to ``Contact``."""

    def __init__(self, contact: Contact, beat: int) -> None:
        self._contact, self._beat = contact, beat

    def complete(self, value: object) -> None:
        self._contact.prove(self._beat)

    def fail(self, error: DkvError) -> None:
        """A read that fails proves nothing, and the next one follows."""
