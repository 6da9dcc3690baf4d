"""Faults between clients and nodes. The nodes hear each other as before, so a write is done and its answer lost.

They act on the packets to and from a node's port for clients. The testbed asks for a node's status there as well, and
sees a node that is cut off as it sees a paused one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, ClassVar

from dkv_harness.faults.fault import ClusterShape, Draft, Family, milli
from dkv_harness.faults.shaping import Shaping
from dkv_harness.system import CLIENTS, Ability, Link

if TYPE_CHECKING:
    import random

CUT_S = (0.8, 3.5)
"""From less than the most patient client waits to more than that."""


class ClientShaping(Shaping):
    """Both directions between all clients and its nodes."""

    family, needs, nodes_min = Family.CLIENTS, frozenset({Ability.CLIENTS}), 1

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        target = rng.choice(("leader", "leader", "follower", "all"))
        return Draft(milli(rng.uniform(*CUT_S)), (target,), {"shape": self.shape(rng)})

    def links(self, node: str, nodes: Sequence[str]) -> list[Link]:
        return [(CLIENTS, node), (node, CLIENTS)]


class CutClients(ClientShaping):
    """No packet passes. TCP sends a request again afterwards, which may be long after its client has given up."""

    name = "cut-clients"
    bounds: ClassVar = {"loss": (1.0, 1.0)}


class DropReplies(CutClients):
    """Requests arrive on the connections that are open, and nothing comes back."""

    name = "drop-replies"

    def links(self, node: str, nodes: Sequence[str]) -> list[Link]:
        return [(node, CLIENTS)]


class DelayClients(ClientShaping):
    """Requests and answers are late, often by so much that a client gives up between the two."""

    name = "delay-clients"
    bounds: ClassVar = {"delay_s": (0.05, 0.8), "jitter_s": (0.0, 0.2)}
