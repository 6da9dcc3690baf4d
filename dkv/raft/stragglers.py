"""Lets a leader detect followers that reply but keep lagging behind the log. Does no I/O.

A follower cannot detect that itself: on a congested link it receives the commit index late, and applies the entries up
to that index at once.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from dkv.raft.contracts import NodeId
from dkv.raft.status import PeerProgress

PERIOD_S: Final = 3.0
"""The interval between checks of the followers' progress.

A follower is *behind* if it lacks entries that were already committed at the previous check.
"""

SILENT_S: Final = 20.0
"""A follower that has had neither a connection nor a reply for this long counts as down, not as lagging.

One of the two conditions alone proves nothing: an append may take minutes on a slow link, and a link whose queue
overflows is closed for a moment.
"""

BEHIND_S_MIN: Final = 60.0
"""A follower that has lagged for this long is a *straggler*.

This is the time needed to transfer a snapshot of a full node of 1 GiB.
"""


class Stragglers:
    """Tracks which followers of one leader keep lagging. Call ``observe`` whenever the time ``due`` has come."""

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
