"""Decides which of one node's links are *cut*: down in either direction, although the peer is running.

A cut must be distinguished from a dead peer, whose link is also down, and from a slow link, which also fails to answer
pings in time. So a link counts as cut only if all of these hold:

- the connection in one direction is down, or was lost a moment ago;
- the peer answers no ping from this node;
- the peer is running, which usually means that it answers the pings of other nodes.

This module does no I/O. ``dkv.leadership.link_monitor`` sends the pings.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

CONFIRM_S: Final = 2.5
"""How long a running peer must leave pings unanswered before the link to it counts as broken.

The value must exceed 2.25 s, because the links of a restarted node may come up that far apart. 2.25 s is the longest
interval between two connection attempts (TCP SYNs) of a node (``dkv.net.options``).
"""

DISCONNECTED_S: Final = 5.0
"""How long a peer counts as disconnected after its connection was lost, even if it has reconnected since.

This is needed to detect a link that drops only large packets. Such a link reconnects at once, and then times out again
within 4 s.
"""

RUNNING_S: Final = 3.0
"""How long a peer is assumed to be running after the last evidence that it was.

The value is the duration of two rounds of pings that time out.
"""


@dataclass(slots=True)
class _Silence:
    """A period in which a peer was running, and answered no ping."""

    began_at: float
    confirmed_at: float


class CutDetector:
    """One node's evidence about its links. Times are in seconds on the node's clock."""

    def __init__(self) -> None:
        self._disconnected_at: dict[str, float] = {}
        self._silences: dict[str, _Silence] = {}

    def note_disconnected(self, peer: str, now: float) -> None:
        """Record that the connection to or from ``peer`` is down."""
        self._disconnected_at[peer] = now

    def disconnected(self, now: float) -> set[str]:
        """Return the peers whose connection is down, or was down within the last ``DISCONNECTED_S`` seconds."""
        self._disconnected_at = {peer: at for peer, at in self._disconnected_at.items() if now - at < DISCONNECTED_S}
        return set(self._disconnected_at)

    def note_pings(self, unanswered: Collection[str], running: Collection[str], sent_at: float, now: float) -> None:
        """Record the result of one round of pings.

        ``unanswered`` lists the peers that did not answer; the links to all other peers count as working. ``running``
        lists the peers that are known to be running.
        """
        silences = {}
        for peer in unanswered:
            silence = self._silences.get(peer)
            if silence is not None and now - silence.confirmed_at >= RUNNING_S:
                silence = None
            if peer in running:
                silences[peer] = _Silence(sent_at if silence is None else silence.began_at, now)
            elif silence is not None:
                silences[peer] = silence
        self._silences = silences

    def cut(self, now: float) -> tuple[str, ...]:
        """Return the sorted names of the peers that are running, but whose link to this node is broken."""
        silent = {peer for peer, each in self._silences.items() if each.confirmed_at - each.began_at >= CONFIRM_S}
        return tuple(sorted(silent & self.disconnected(now)))
