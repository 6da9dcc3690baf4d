"""Generates a fault for chaos runs from the definition of a simple fault, such as a slow disk.

The generated fault applies the example value from that definition to one node, for a few seconds. All faults of the
family ``slow`` are built in this way. The affected node stays up and connected, and seems unhealthy only in comparison
with the other nodes. These faults therefore test that a slow leader hands over its leadership, and that clients try a
second node.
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
"""The range of durations of a fault that slows a node down.

The shortest is about the time needed to detect a slow leader. The longest lasts well beyond that leader's handover.
"""


class FromDefinition(Kind):
    """A mixin that draws the parameters of a chaos fault from the ``definition`` of a simple fault.

    ``kind_of`` combines it with a second base class, which injects the fault.
    """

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
_DOES = {
    Part.LINK: "impairs all links of one node",
    Part.DISK: "impairs the disk of one node",
    Part.CPU: "lets one node run for only a share of the time",
    Part.MONOTONIC: ClockJump.does,
    Part.WALL: WallJump.does,
}


def kind_of(fault: SimpleFault) -> type[Kind]:
    """Create a ``Kind`` subclass that injects the simple ``fault`` in chaos runs.

    The class has the same name as the fault, and belongs to the fault family ``slow``.
    """
    fields = {"definition": fault, "name": fault.name, "family": Family.SLOW, "needs": frozenset({fault.needs})}
    fields["does"] = _DOES[fault.part]
    return type(fault.name, (FromDefinition, _INJECTED_BY[fault.part]), fields)
