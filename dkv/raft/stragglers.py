"""Lets a leader detect followers that reply but keep lagging behind the log. Does no I/O.

A follower cannot detect its own lag. On a congested link, the leader's commit index arrives as late as the entries do,
so the follower always seems to have applied everything that is committed.
"""

from collections.abc import Collection, Mapping
from typing import Final

from dkv.raft.contracts import NodeId
from dkv.raft.status import PeerProgress

PERIOD_S: Final = 3.0
"""The interval between checks of the followers' progress.

A follower is *behind* if it lacks entries that were already committed at the previous check.
"""

SILENT_S: Final = 20.0
"""A follower counts as down, not as lagging, if it is disconnected and has not replied for this long.

Both conditions are required. A live follower may not reply for minutes while an append crosses a slow link. It may also
be disconnected for a moment, because a link is closed when its queue overflows.
"""

BEHIND_S_MIN: Final = 60.0
"""A follower that has lagged for this long is reported as a *straggler*.

This is the time needed to transfer a snapshot of 1 GiB, the data of a full node.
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
