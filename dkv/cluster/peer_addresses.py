"""Decides which nodes this one dials. It does no I/O.

A link carries messages one way, so a node can answer only the peers that it dials itself. Its own member list is not
enough for that. A node that was cut off during a join does not list the new member, which may be the leader by now, or
need its vote. So a node also dials its *callers*: the nodes that have dialled it and passed the cluster's handshake.

Invariant: gossip only supplies a caller's address. A link grants no vote, since Raft takes the voters from its log.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from dkv.raft.contracts import NodeId

FORMER_ADDRESS_KEPT_S: Final = 10.0
"""How long a former member is still dialled, because that node must learn that it was removed."""


class PeerAddresses:
    """The Raft addresses of the members, of the members that were just removed, and of the callers."""

    def __init__(self) -> None:
        self._members: Mapping[NodeId, str] = {}
        self._former: dict[NodeId, tuple[str, float]] = {}
        """The address of each former member, and the time until which it is dialled."""

    def update(self, members: Mapping[NodeId, str], callers: Mapping[NodeId, str], now: float) -> dict[NodeId, str]:
        """Return the addresses to dial. Call again after a while if they include others than the members'."""
        for node, address in self._members.items():
            if node not in members:
                self._former[node] = (address, now + FORMER_ADDRESS_KEPT_S)
        self._members = members
        self._former = {node: (address, until) for node, (address, until) in self._former.items() if until > now}
        former = {node: address for node, (address, _) in self._former.items()}
        return {**former, **callers, **members}
