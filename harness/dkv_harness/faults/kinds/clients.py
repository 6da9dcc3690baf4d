"""Network faults between clients and nodes. Links between nodes still work, so a write can commit and lose its reply.

These faults act on the packets to and from a node's client port. The testbed polls a node's status on that port too, so
to the testbed a node that is cut off from clients looks paused.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, ClassVar

from dkv_harness.faults.fault import ClusterShape, Draft, Family, milli
from dkv_harness.faults.kinds.shaping import Shaping
from dkv_harness.interfaces import CLIENTS, Ability, Link

if TYPE_CHECKING:
    import random

CUT_S = (0.8, 3.5)
"""The range from which the duration of a network fault between clients and nodes is drawn.

It includes durations both below and above the longest client timeout.
"""


class ClientShaping(Shaping):
    """Base of the faults that delay or drop the traffic between all clients and the target nodes, both ways."""

    family = Family.CLIENTS
    needs = frozenset({Ability.CLIENTS})
    nodes_min = 1

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        target = rng.choice(("leader", "leader", "follower", "all"))
        return Draft(milli(rng.uniform(*CUT_S)), (target,), {"shape": self.shape(rng)})

    def links(self, node: str, nodes: Sequence[str]) -> list[Link]:
        return [(CLIENTS, node), (node, CLIENTS)]


class CutClients(ClientShaping):
    """Drops every packet between the clients and the target nodes.

    TCP retransmits a request when the fault ends, possibly long after its client has given up.
    """

    name = "cut-clients"
    does = "drops all packets between the clients and a node"
    bounds: ClassVar = {"loss": (1.0, 1.0)}


class DropReplies(CutClients):
    """Drops only the packets to clients: requests still arrive on open connections, but no reply comes back."""

    name = "drop-replies"
    does = "lets the clients' requests arrive, but drops the replies"

    def links(self, node: str, nodes: Sequence[str]) -> list[Link]:
        return [(node, CLIENTS)]


class DelayClients(ClientShaping):
    """Delays the clients' requests and replies, often so much that a client times out before its reply arrives."""

    name = "delay-clients"
    does = "delays the clients' requests and replies"
    bounds: ClassVar = {"delay_s": (0.05, 0.8), "jitter_s": (0.0, 0.2)}
