"""Chooses the replica from which a node copies a group's history (``dkv.watch.mirrors``). Does no I/O.

A pull from a dead node takes 1.5 s to fail, in which all watchers of this node lack the group's changes. So the choice
avoids the two ways to such a pull: returning to a node that has just failed, and leaving the local replica during an
election.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from dkv.raft.contracts import NodeId

AVOIDED_S: Final = 5.0
"""How long a node is avoided after a failed pull, even if others name it as the leader. Followers serve pulls too."""

ELECTION_S: Final = 1.5
"""The local replica is used for this long after it last had a leader. After that, it may be the one that is cut off."""


class PullSource:
    """Prefers this node, ``me``, then the group's leader, and otherwise takes the group's nodes in turn."""

    def __init__(self, me: NodeId, leader: NodeId | None) -> None:
        self._me = me
        self._leader = leader
        self._led_at = -math.inf
        self._failed_at: dict[NodeId, float] = {}
        self._rotation = -1

    def choose(self, hosts: Sequence[NodeId], now: float, *, has_led_replica: bool) -> NodeId:
        """``has_led_replica`` says that this node serves a replica of the group, which knows a leader."""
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
