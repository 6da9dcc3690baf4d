"""Chooses the replica from which a node copies a Raft group's history (``dkv.watch.mirrors``). Does no I/O.

A request (*pull*) to a dead node takes 1.5 s to fail, and meanwhile no watcher of this node gets the group's changes.
Two rules make such requests rare. A node that has just failed is avoided, and the local replica stays the source during
an election.
"""

import math
from collections.abc import Sequence
from typing import Final

from dkv.raft.contracts import NodeId

AVOIDED_S: Final = 5.0
"""How long a node is not asked for a group's history after such a request to it has failed.

This applies even if other nodes name it as the leader, since followers can serve the history too.
"""

ELECTION_S: Final = 1.5
"""How long the local replica remains the source of a group's history after it has lost its leader.

An election should be over by then. If there is still no leader, this node may be cut off, so another node is tried.
"""


class PullSource:
    """Chooses the node from which to pull a group's history.

    It prefers this node, ``me``, then the group's leader, and otherwise tries the group's nodes in rotation.
    """

    def __init__(self, me: NodeId, leader: NodeId | None) -> None:
        self._me = me
        self._leader = leader
        self._led_at = -math.inf
        self._failed_at: dict[NodeId, float] = {}
        self._rotation = -1

    def choose(self, hosts: Sequence[NodeId], now: float, *, has_led_replica: bool) -> NodeId:
        """Return the node to pull from next, out of the group's nodes ``hosts``.

        ``has_led_replica`` is true if this node serves a replica of the group, and that replica knows a leader.
        """
        if has_led_replica:
            self._led_at = now
        if now - self._led_at < ELECTION_S and (has_led_replica or self._me in hosts):
            return self._me
        self._failed_at = {node: at for node, at in self._failed_at.items() if now - at < AVOIDED_S}
        if self._leader is not None and self._leader not in self._failed_at:
            return self._leader
        usable = [node for node in hosts if node not in self._failed_at] or hosts
        self._rotation += 1
        return usable[self._rotation % len(usable)]

    def answered(self, node: NodeId, leader: NodeId | None) -> None:
        """Record that ``node`` has answered a pull, and has named this leader."""
        self._failed_at.pop(node, None)
        self._leader = leader

    def failed(self, node: NodeId, now: float) -> None:
        self._failed_at[node] = now
        self._leader = None
