"""Slow nodes: a node stays up and connected, but its disk, its links or its processor hold it back for seconds.

A system has to tell such a node from a healthy one by comparison, so these faults reach the code that hands the
leadership over and the clients that ask a second node. The measures are those of the verbs ``slow-disk``, ``slow`` and
``throttle`` in the manual's examples.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from dkv_harness.faults.disks import SlowFsync
from dkv_harness.faults.fault import ClusterShape, Draft, Family, Fault, Injection, Kind, milli
from dkv_harness.faults.shaping import Shaping
from dkv_harness.faults.world import World
from dkv_harness.system import Ability

if TYPE_CHECKING:
    import random

SLOW_S = (3.0, 8.0)
"""From about the time in which a slow leader is noticed to well beyond its handover."""
FSYNC_DELAY_S, LINK_DELAY_S, CPU_SHARE = 0.2, 0.1, 0.1


def _draft(rng: random.Random, parameters: Mapping[str, Any]) -> Draft:
    return Draft(milli(rng.uniform(*SLOW_S)), (rng.choice(("leader", "leader", "follower")),), parameters)


class SlowDisk(SlowFsync):
    """Every flush of one node takes 200 ms."""

    name, family = "slow-disk", Family.SLOW

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return _draft(rng, {"fsync_delay_s": FSYNC_DELAY_S})


class SlowLink(Shaping):
    """All that one node sends to the others, or gets from them, is 100 ms late."""

    name, family = "slow-link", Family.SLOW

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return _draft(rng, {"shape": {"delay_s": LINK_DELAY_S}})


class SlowCpu(Kind):
    """One node runs for a tenth of the time, as in a container that has used up its quota."""

    name, family, needs = "slow-cpu", Family.SLOW, frozenset({Ability.PROCESS})

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return _draft(rng, {"share": CPU_SHARE})

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        await world.system.throttle(nodes, fault.parameters["share"])
        return Injection(nodes, at_s=world.clock())

    async def probe(self, world: World, fault: Fault, injection: Injection) -> bool | None:
        return len(await world.dead(injection.nodes)) < len(injection.nodes)

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.system.throttle(injection.nodes, 1.0)
