"""Faults that make a running node's disk full, failing or slow. The node keeps running or exits by itself."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from dkv_harness.cluster.definitions.simple_faults import DISK_FULL
from dkv_harness.errors import Refused
from dkv_harness.faults import evidence
from dkv_harness.faults.fault import UNTIL_SERVED, ClusterShape, Draft, Family, Fault, Injection, Kind, milli
from dkv_harness.faults.world import World
from dkv_harness.interfaces import Ability

if TYPE_CHECKING:
    import random

DISK_FAULT_S = (0.5, 3.0)
HANGS = {"fsync_delay_s": 0.15, "hangs_after_s": 0.6}
"""The fault parameters for a disk that first slows down and then hangs.

Once its disk is slow, a dkv node flushes in a thread, and so stays responsive during the hang. A sudden hang would
block the whole node, and the fault ``pause`` already tests that.
"""
HUNG = {"fsync_delay_s": 60.0}
"""The disk fault that simulates a hung disk. It uses the longest flush delay that dkv's fault injection accepts."""


class DiskKind(Kind):
    """Base of the disk faults. ``state`` returns the fault settings that are sent to the node's disk."""

    family = Family.DISK
    needs = frozenset({Ability.DISK})

    def state(self, fault: Fault) -> Mapping[str, Any]:
        return {name: value for name, value in fault.parameters.items() if name not in (UNTIL_SERVED, "hangs_after_s")}

    def parameters(self, rng: random.Random) -> Mapping[str, Any]:
        raise NotImplementedError

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        role = rng.choice(("leader", "follower"))
        return Draft(milli(rng.uniform(*DISK_FAULT_S)), (role,), self.parameters(rng))

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        for name in nodes:
            await world.require_disk(name, self.state(fault))
        was_hit = partial(evidence.disks_were_hit, world, nodes, self.state(fault))
        return Injection(nodes, at_s=world.clock(), evidence=was_hit)

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        if world.disks is None:
            dead = [
                name for name in injection.nodes if not await world.tell(name, lambda n: world.system.set_disk(n, {}))
            ]
            await world.launch(dead)
            return
        felt = [name for name in injection.nodes if await world.disks.disk_effects(name)]
        for name in injection.nodes:
            await world.system.set_disk(name, {})
        if felt and self.needs_restart(world):
            await world.system.kill(felt)
        await world.launch(await world.dead(injection.nodes))

    def needs_restart(self, world: World) -> bool:
        """Whether healing must restart a node that this fault has affected.

        Such a node may be about to exit, or may refuse to work until it is restarted.
        """
        return False


class DiskFull(DiskKind):
    """Fails writes for lack of space. The node must report that it has written nothing."""

    name = DISK_FULL.name
    does = "fails a node's writes as on a full disk"

    def parameters(self, rng: random.Random) -> Mapping[str, Any]:
        return DISK_FULL.setting()

    def needs_restart(self, world: World) -> bool:
        return world.hooks is None  # Only dkv has fault hooks, and it promises to recover without a restart.


class SlowFsync(DiskKind):
    """Delays every fsync. With the parameter ``hangs_after_s`` the disk then hangs, until the node is restarted."""

    name = "slow-fsync"
    does = "delays each flush of a node's disk"

    def parameters(self, rng: random.Random) -> Mapping[str, Any]:
        return {"fsync_delay_s": milli(rng.choice((rng.uniform(0.01, 0.1), rng.uniform(0.1, 0.8))))}

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        injection = await super().inject(world, fault, nodes, rng)
        if "hangs_after_s" not in fault.parameters:
            return injection
        await world.sleep(fault.parameters["hangs_after_s"])
        was_felt = await self.probe(world, fault, injection)  # Once its disk hangs, the node may no longer answer.
        if not was_felt:
            raise Refused("the node was not seen to flush, so a hung disk would have no effect")
        for name in nodes:
            await world.require_disk(name, HUNG)
        return Injection(nodes, detail="its disk hangs", at_s=world.clock(), was_felt=was_felt)

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        if "hangs_after_s" in fault.parameters and world.disks is None:
            await world.system.kill(injection.nodes)  # The fault hook cannot end a delay that has begun.
        await super().heal(world, fault, injection)


class IoError(DiskKind):
    """Fails writes with EIO. The node is allowed to exit, since it cannot serve from an unreliable disk."""

    name = "io-error"
    does = "fails a node's writes with an I/O error"

    def parameters(self, rng: random.Random) -> Mapping[str, Any]:
        return {"io_error": True}

    def needs_restart(self, world: World) -> bool:
        return True
