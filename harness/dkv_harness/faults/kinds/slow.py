"""Faults that slow a node down: it stays up and connected, but its disk, links or processor are slow for some seconds.

A system can tell such a node from a healthy one only by comparing them. So these faults exercise the code that
transfers the leadership, and the clients that ask a second node. The values are those that the manual's examples use
for the commands ``slow-disk``, ``slow`` and ``throttle``.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from dkv_harness.faults.fault import ClusterShape, Draft, Family, Fault, Injection, Kind, milli
from dkv_harness.faults.kinds.disks import SlowFsync
from dkv_harness.faults.kinds.shaping import Shaping
from dkv_harness.faults.world import World
from dkv_harness.interfaces import Ability

if TYPE_CHECKING:
    import random

SLOW_S = (3.0, 8.0)
"""Range of durations, from about the time in which a slow leader is noticed to well beyond its handover."""
FSYNC_DELAY_S = 0.2
LINK_DELAY_S = 0.1
CPU_SHARE = 0.1


def _draft(rng: random.Random, parameters: Mapping[str, Any]) -> Draft:
    return Draft(milli(rng.uniform(*SLOW_S)), (rng.choice(("leader", "leader", "follower")),), parameters)


class SlowDisk(SlowFsync):
    """Delays every flush of one node by 200 ms."""

    name = "slow-disk"
    family = Family.SLOW

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return _draft(rng, {"fsync_delay_s": FSYNC_DELAY_S})


class SlowLink(Shaping):
    """Delays all messages between one node and the others by 100 ms, in both directions."""

    name = "slow-link"
    family = Family.SLOW

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return _draft(rng, {"shape": {"delay_s": LINK_DELAY_S}})


class SlowCpu(Kind):
    """Lets one node run for only a tenth of the time, as in a container that has used up its CPU quota."""

    name = "slow-cpu"
    family = Family.SLOW
    needs = frozenset({Ability.PROCESS})

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return _draft(rng, {"share": CPU_SHARE})

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        await world.system.throttle(nodes, fault.parameters["share"])
        return Injection(nodes, at_s=world.clock())

    async def probe(self, world: World, fault: Fault, injection: Injection) -> bool | None:
        return len(await world.dead(injection.nodes)) < len(injection.nodes)

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.system.throttle(injection.nodes, 1.0)
