"""Detects that a node has been cut off from its cluster. To a watcher, that would look like an idle cluster.

The node checks its contact with the leader by regular linearizable reads. When such a read succeeds, everything that
was committed before it began has been applied here. The leader's heartbeats are not enough: if a node's replies are
lost, it still receives heartbeats while it falls behind.

Time is counted in *beats*, the ticks of the watchers' timer (``BEAT_S``), and not on a clock. So a process that was
paused does not conclude that it was cut off. This module does no I/O.
"""

from dkv.errors import DkvError
from dkv.watch.watchers import BEAT_S

PROBE_BEATS = round(1.0 / BEAT_S)
"""The number of timer ticks (*beats*) between two linearizable reads that prove contact with the leader.

One read serves all watchers of the node.
"""

FREQUENT_PROBE_BEATS = 2
"""The number of timer ticks between two checks of the contact with the leader, while any watcher gets pings.

It replaces the longer ``PROBE_BEATS``. The pings tell watchers when a check is overdue, and with this interval an
election of up to 1.3 s does not cause that.
"""

CUT_OFF_S = 4.0
"""A node counts as cut off from its leader if no linearizable read has succeeded for this long.

The time allows for the one second between two such reads, plus two elections.
"""
CUT_OFF_BEATS = round(CUT_OFF_S / BEAT_S)


class Contact:
    """Schedules the reads that prove a node's contact with the leader of group 1, and tracks the last success."""

    def __init__(self) -> None:
        self._beats = self._proven_beat = 0

    def beat(self, *, has_pings: bool = False) -> Probe | None:
        """Count one tick of the watchers' timer.

        If it is time to check the contact with the leader, return a callback. The caller must then start a linearizable
        read with that callback.
        """
        self._beats += 1
        interval_beats = FREQUENT_PROBE_BEATS if has_pings else PROBE_BEATS
        return None if self._beats % interval_beats else self.probe()

    def probe(self) -> Probe:
        """Return the callback for a linearizable read that begins now. The read's success proves contact with the
        leader.
        """
        return Probe(self, self._beats)

    def prove(self, beat: int) -> None:
        """Record that a linearizable read has succeeded, which began at the timer tick ``beat``."""
        self._proven_beat = max(self._proven_beat, beat)

    @property
    def is_overdue(self) -> bool:
        """Whether the last successful linearizable read is too old to prove contact with the leader.

        If so, the pings warn the watchers, and a new watch is accepted only after a new read has succeeded.
        """
        return self._beats - self._proven_beat >= 1.5 * PROBE_BEATS

    @property
    def is_cut_off(self) -> bool:
        return self._beats - self._proven_beat >= CUT_OFF_BEATS


class Probe:
    """The ticket (callback) of one linearizable read. It reports a success to ``Contact``."""

    def __init__(self, contact: Contact, beat: int) -> None:
        self._contact = contact
        self._beat = beat

    def complete(self, value: object) -> None:
        self._contact.prove(self._beat)

    def fail(self, error: DkvError) -> None:
        """Ignore the failure. The next read is started on schedule."""
