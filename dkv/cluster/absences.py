"""Tracks how long each member has been *missing*: without a sign of life in gossip or in Raft. It does no I/O.

Only the leader's view counts, since a follower may be cut off itself. The leader sends these durations to the followers
(``dkv.node.absence_sharing``). So a new leader does not start counting from zero, even if it has only just joined the
cluster.
"""

from collections.abc import Collection, Mapping
from math import inf
from typing import Final

from dkv.raft.contracts import NodeId

VALID_S: Final = 10.0
"""The maximum age of the previous leader's list of missing members that a new leader still trusts.

The time allows for several elections. During a longer gap, a member may have come back unnoticed.
"""


class Absences:
    """Records since when each missing member has been missing. Times are in seconds on this node's clock."""

    def __init__(self) -> None:
        self._since: dict[NodeId, float] = {}
        self._updated_at = -inf

    def observe(self, missing: Collection[NodeId], awaited: Collection[NodeId], now: float) -> None:
        """As the leader, record which members are ``missing`` now, that is, show no sign of life.

        ``awaited`` has the members that have not had time to answer this newly elected leader. They count as missing
        only if they were missing before.
        """
        counted = [node for node in missing if node not in awaited or node in self._since]
        self._since = {node: self._since.get(node, now) for node in counted}
        self._updated_at = now

    def adopt(self, durations_s: Mapping[NodeId, float], now: float) -> None:
        """Replace the records with the durations of absence that the leader has sent."""
        self._since = {node: now - duration_s for node, duration_s in durations_s.items()}
        self._updated_at = now

    def note_alive(self, node: NodeId) -> None:
        self._since.pop(node, None)

    def forget_if_outdated(self, now: float) -> None:
        if now - self._updated_at > VALID_S:
            self._since = {}

    def durations_s(self, now: float) -> dict[NodeId, float]:
        """Return how long each member has been missing, the longest first."""
        in_order = sorted(self._since, key=lambda node: (self._since[node], node))
        return {node: now - self._since[node] for node in in_order}
