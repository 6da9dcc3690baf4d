"""Makes a kind of fault from the definition of a simple fault. One node gets the example's value for some seconds.

The family ``slow`` is made so. Its node stays up and connected, and a system can tell it from a healthy one only by
comparing them. So these faults exercise the transfer of the leadership, and the clients that ask a second node.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from dkv_harness.cluster.definitions.simple_faults import Part, SimpleFault
from dkv_harness.faults import evidence
from dkv_harness.faults.fault import ClusterShape, Draft, Family, Fault, Injection, Kind, milli
from dkv_harness.faults.kinds.clocks import ClockJump, WallJump
from dkv_harness.faults.kinds.disks import SlowFsync
from dkv_harness.faults.kinds.shaping import Shaping
from dkv_harness.faults.world import World

if TYPE_CHECKING:
    import random

SLOW_S = (3.0, 8.0)
"""Range of durations, from about the time in which a slow leader is noticed to well beyond its handover."""


class FromDefinition(Kind):
    """Draws a simple fault. The other base class of the kind injects it."""

    definition: ClassVar[SimpleFault]

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        setting = {self.definition.field: self.definition.example_value}
        parameters = {"shape": setting} if self.definition.part is Part.LINK else setting
        return Draft(milli(rng.uniform(*SLOW_S)), (rng.choice(("leader", "leader", "follower")),), parameters)


class Throttling(Kind):
    """Lets nodes run for only a share of the time, as in a container that has used up its CPU quota."""

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        was_stopped = await evidence.watch_cpus(world, nodes)
        await world.system.throttle(nodes, fault.parameters["share"])
        return Injection(nodes, at_s=world.clock(), evidence=was_stopped)

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.system.throttle(injection.nodes, 1.0)


_INJECTED_BY: dict[Part, type] = {
    Part.LINK: Shaping,
    Part.DISK: SlowFsync,
    Part.CPU: Throttling,
    Part.MONOTONIC: ClockJump,
    Part.WALL: WallJump,
}


def kind_of(fault: SimpleFault) -> type[Kind]:
    """Return a kind of the family ``slow`` that has the fault's name and injects it."""
    fields = {"definition": fault, "name": fault.name, "family": Family.SLOW, "needs": frozenset({fault.needs})}
    return type(fault.name, (FromDefinition, _INJECTED_BY[fault.part]), fields)
