"""Tells a leader which followers answer, and yet stay behind. Does no I/O.

A follower cannot tell that itself: on a congested link it applies each commit index as soon as it hears of it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from dkv.raft.contracts import NodeId
from dkv.raft.status import PeerProgress

PERIOD_S: Final = 3.0
"""The followers are looked at this often. One is *behind* if it lacks what was committed at the look before."""

SILENT_S: Final = 20.0
"""A follower with neither a link nor a reply in this time is down, and not behind. Either alone proves nothing: one
append may take minutes on a slow link, and a link whose queue overflows is closed for a moment.
"""

BEHIND_S_MIN: Final = 60.0
"""A *straggler* has been behind for this long, which is the time for a snapshot of a full node of 1 GiB."""


class Stragglers:
    """The followers of one replica. Call ``observe`` whenever the time ``due`` has come."""

    def __init__(self) -> None:
        self.due = 0.0
        self._commit_index = 0
        self._behind_since: dict[NodeId, float] = {}

    def observe(
        self, peers: Mapping[NodeId, PeerProgress], linked: Collection[NodeId], commit_index: int, now: float
    ) -> None:
        behind_since = {}
        for node, peer in peers.items():
            is_alive = node in linked or peer.answered_within(SILENT_S)
            if is_alive and peer.match_index < self._commit_index:
                behind_since[node] = self._behind_since.get(node, now)
        self._behind_since = behind_since
        self._commit_index = commit_index
        self.due = now + PERIOD_S

    def at(self, now: float) -> tuple[NodeId, ...]:
        return tuple(node for node, since in self._behind_since.items() if now - since >= BEHIND_S_MIN)
