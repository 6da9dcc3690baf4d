"""Faults that make a node's clock jump or run at another rate.

Monotonic clocks drive elections, leases and expiry; wall clocks should drive nothing. A monotonic clock only jumps
forwards, as it does after a machine has slept.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import permutations
from typing import TYPE_CHECKING, Any, ClassVar

import msgspec

from dkv_harness.cluster.definitions.simple_faults import CLOCK_JUMP, WALL_JUMP
from dkv_harness.faults import evidence
from dkv_harness.faults.fault import ClusterShape, Draft, Family, Fault, Injection, Kind, milli
from dkv_harness.faults.world import World
from dkv_harness.interfaces import Ability, Shape

if TYPE_CHECKING:
    import random

SKEWED_S = (1.0, 8.0)
HASTE = (2.0, 3.0)
LATE_S = (0.07, 0.14)
HASTY_S = (2.0, 4.0)
"""The ranges from which the fault ``hasty-leader`` draws its parameters. The fault speeds up the leader's clock.

HASTE is the clock's speed, LATE_S the link delay, and HASTY_S the fault's duration. They are chosen so that, by the
leader's fast clock, a request that takes two link delays exceeds a short client deadline (0.3 s), but completes soon
afterwards. By the same clock, a majority still replies within 1.2 s, so the leader does not step down.
"""


class ClockKind(Kind):
    """The base class of the clock faults.

    ``which`` names the clock: monotonic or wall. ``setting`` names what the fault changes: ``jump_s`` for a jump, or
    ``rate`` for the clock's speed.
    """

    family = Family.CLOCK
    needs = frozenset({Ability.CLOCK})
    which: ClassVar[str]
    setting: ClassVar[str]

    def value(self, rng: random.Random) -> float:
        raise NotImplementedError

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        role = rng.choice(("leader", "follower"))
        return Draft(milli(rng.uniform(*SKEWED_S)), (role,), {self.setting: milli(self.value(rng))})

    def lost(self, draft: Draft | Fault, cluster: ClusterShape) -> int:
        return 0

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        has_changed = await evidence.watch_clocks(world, nodes, self.which, fault.parameters)
        for name in nodes:
            await world.require(name, lambda n: world.node_clocks.clock(n, {self.which: dict(fault.parameters)}))
        return Injection(nodes, at_s=world.clock(), evidence=has_changed)

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        for name in injection.nodes:
            await world.tell(name, lambda n: world.node_clocks.clock(n, self.cure(fault)))

    def cure(self, fault: Fault) -> Mapping[str, Any]:
        return {}


class ClockJump(ClockKind):
    """Moves the monotonic clock forwards, so that timers fire at once and leases expire."""

    name = CLOCK_JUMP.name
    does = "moves a node's monotonic clock forwards, so that its timers fire early"
    which = CLOCK_JUMP.part.value
    setting = CLOCK_JUMP.field

    def value(self, rng: random.Random) -> float:
        return rng.uniform(0.3, 10.0)


class ClockRate(ClockKind):
    """Runs the monotonic clock either fast or slow. On a slow clock the node's leases last too long."""

    name = "clock-rate"
    does = "runs a node's monotonic clock fast or slow"
    which = "monotonic"
    setting = "rate"

    def value(self, rng: random.Random) -> float:
        return rng.choice((rng.uniform(0.3, 0.9), rng.uniform(1.1, 3.0)))


class HastyLeader(ClockRate):
    """Runs the leader's clock fast while all links between nodes are delayed.

    The leader then times out requests that may still commit, and its error arrives while the client is still waiting.
    """

    name = "hasty-leader"
    does = "runs the leader's clock fast while all links are slow"
    needs = ClockRate.needs | {Ability.SHAPE}
    nodes_min = 2

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        parameters = {"rate": milli(rng.uniform(*HASTE)), "delay_s": milli(rng.uniform(*LATE_S))}
        return Draft(milli(rng.uniform(*HASTY_S)), ("leader",), parameters)

    def lost(self, draft: Draft | Fault, cluster: ClusterShape) -> int:
        """Return the number of voters that the planner should treat as unavailable during this fault.

        The result is ``cluster.spare``, the most that the cluster can lose, so that the planner never overlaps two of
        these faults. Their link delays would add up, and together with several fast clocks that would prevent every
        election.
        """
        return cluster.spare

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        late = Shape(delay_s=fault.parameters["delay_s"])
        await world.links.shape(fault.number, dict.fromkeys(permutations(world.survey.names, 2), late))
        clock = msgspec.structs.replace(fault, parameters={self.setting: fault.parameters[self.setting]})
        return await super().inject(world, clock, nodes, rng)

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.links.release(fault.number)
        await super().heal(world, fault, injection)


class WallJump(ClockJump):
    """Sets the wall clock forwards or backwards by up to an hour. Healing sets it back."""

    name = WALL_JUMP.name
    does = "sets a node's date and time forwards or back"
    which = WALL_JUMP.part.value
    needs = frozenset({Ability.WALL_CLOCK})

    def value(self, rng: random.Random) -> float:
        return rng.choice((-1, 1)) * rng.uniform(1.0, 3600.0)

    def cure(self, fault: Fault) -> Mapping[str, Any]:
        return {"wall": {"jump_s": -fault.parameters["jump_s"]}}


class WallRate(ClockKind):
    """Runs the wall clock slow or fast."""

    name = "wall-rate"
    does = "runs a node's date and time fast or slow"
    which = "wall"
    setting = "rate"
    needs = WallJump.needs

    def value(self, rng: random.Random) -> float:
        return rng.choice((rng.uniform(0.1, 0.9), rng.uniform(1.1, 10.0)))
