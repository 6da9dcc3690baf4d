"""Decides to which nodes this node connects. It does no I/O.

A Raft connection carries messages in one direction only, so a node can answer a peer only by connecting to it in turn.
Connecting just to the nodes in its own member list is not enough. A node that was cut off during a join does not list
the new member, which may be the leader by now, or may need this node's vote. So a node also connects to its *callers*:
the nodes that have connected to it and passed the cluster's handshake.

Invariant: gossip is used only to look up a caller's address. A connection gives no node a vote, since Raft takes the
voters from its log.
"""

from collections.abc import Mapping
from typing import Final

from dkv.raft.contracts import NodeId

FORMER_ADDRESS_KEPT_S: Final = 10.0
"""How long a former member is still dialled, because that node must learn that it was removed."""


class PeerAddresses:
    """The Raft addresses of the members, of members that were just removed, and of other nodes that have connected
    here.
    """

    def __init__(self) -> None:
        self._members: Mapping[NodeId, str] = {}
        self._former: dict[NodeId, tuple[str, float]] = {}
        """The address of each former member, and the time until which it is dialled."""

    def update(self, members: Mapping[NodeId, str], callers: Mapping[NodeId, str], now: float) -> dict[NodeId, str]:
        """Return the Raft addresses to which this node should connect, keyed by node.

        ``callers`` are the nodes that have connected to this one. The result may include nodes that are not
        ``members``. Those are only temporary, so the caller must then repeat this call after a while.
        """
        for node, address in self._members.items():
            if node not in members:
                self._former[node] = (address, now + FORMER_ADDRESS_KEPT_S)
        self._members = members
        self._former = {node: (address, until) for node, (address, until) in self._former.items() if until > now}
        former = {node: address for node, (address, _) in self._former.items()}
        return {**former, **callers, **members}
