"""Faults that reset TCP connections, as a firewall or a load balancer does when it loses its state.

A partition drops packets silently and keeps connections open. After a reset both ends know at once, data in flight is
lost, and a new connection works. So these faults exercise the code that reconnects and resends.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from dkv.notation import counted
from dkv_harness.faults.fault import ClusterShape, Draft, Family, Fault, Injection, Kind, milli
from dkv_harness.faults.world import World
from dkv_harness.interfaces import Ability

if TYPE_CHECKING:
    import random

RESETTING_S = (1.0, 3.0)
EVERY_S = (0.2, 1.0)
"""Range of the interval between resets. They are repeated because a single one seldom hits a request in flight."""


class ResetPeers(Kind):
    """Repeatedly resets a node's connections with the other nodes."""

    name = "reset-peers"
    does = "repeatedly resets a node's connections with the other nodes"
    family = Family.RESETS
    needs = frozenset({Ability.RESET})
    claims = False
    nodes_min = 2
    of_clients: ClassVar[bool] = False

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        target = rng.choice(("leader", "leader", "follower", "all"))
        return Draft(milli(rng.uniform(*RESETTING_S)), (target,), {"every_s": milli(rng.uniform(*EVERY_S))})

    def lost(self, draft: Draft | Fault, cluster: ClusterShape) -> int:
        return 0

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        assert world.kernel is not None, "a reset was planned for a system outside the kernel's network"
        at_s = world.clock()
        counts = dict.fromkeys(nodes, 0)
        while (left_s := at_s + fault.duration_s - world.clock()) > 0:
            for name in nodes:
                counts[name] += await world.kernel.reset(name, of_clients=self.of_clients)
            if left_s <= fault.parameters["every_s"]:
                break
            await world.sleep(fault.parameters["every_s"])
        detail = "; ".join(f"{name} lost {counted(count, 'connection')}" for name, count in counts.items())
        return Injection(nodes, detail=detail, was_felt=any(counts.values()), at_s=at_s)

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        return None


class ResetClients(ResetPeers):
    """Repeatedly resets a node's connections with clients. A write may commit and its reply be lost."""

    name = "reset-clients"
    does = "repeatedly resets a node's connections with clients"
    nodes_min = 1
    of_clients = True
