"""Generates a kind of chaos fault from the definition of a simple fault, such as a slow disk.

The generated fault applies the example value of the definition to one node for some seconds. The fault family ``slow``
is built in this way. The affected node stays up and connected, and can be told from a healthy node only by comparing
the two. These faults therefore exercise the transfer of the leadership, and clients that ask a second node.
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
"""The range of the fault's duration: from about when a slow leader is detected to well after it has handed over."""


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


def kind_of(fault: SimpleFault) -> type[Kind]:
    """Return a kind of the family ``slow`` that has the fault's name and injects it."""
    fields = {"definition": fault, "name": fault.name, "family": Family.SLOW, "needs": frozenset({fault.needs})}
    return type(fault.name, (FromDefinition, _INJECTED_BY[fault.part]), fields)
