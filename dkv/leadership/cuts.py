"""Decides which of one node's links are *cut*: down in either direction, although the peer is running. Does no I/O.

A link to a dead node is down too, and a link that is only slow answers no ping in time. So a cut needs all of these:

- the connection in one direction is down, or was lost a moment ago;
- the peer answers no ping of this node;
- the peer is running, which usually means that it answers the pings of other nodes.

``dkv.leadership.link_monitor`` sends the pings.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

CONFIRM_S: Final = 2.5
"""How long a running peer must leave pings unanswered. When a node comes back, its links come up one by one, up to
2.25 s apart: the longest time between two SYNs of a dialling node (``dkv.net.options``).
"""

DISCONNECTED_S: Final = 5.0
"""For how long a lost connection counts. A link that drops only large packets reconnects at once, and times out again
within 4 s.
"""

RUNNING_S: Final = 3.0
"""For how long a peer counts as running after the last evidence: two rounds of pings that time out."""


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
        """Return the peers with a connection that is down, or was lately."""
        self._disconnected_at = {peer: at for peer, at in self._disconnected_at.items() if now - at < DISCONNECTED_S}
        return set(self._disconnected_at)

    def note_pings(self, unanswered: Collection[str], running: Collection[str], sent_at: float, now: float) -> None:
        """Record a round of pings. The links to all peers but the ``unanswered`` ones work."""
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
        """Return the peers to which the link is cut, in order."""
        silent = {peer for peer, each in self._silences.items() if each.confirmed_at - each.began_at >= CONFIRM_S}
        return tuple(sorted(silent & self.disconnected(now)))
