"""``Injector`` brings the real nodes from one state of ``Faults`` to the next, and records each fault."""

from __future__ import annotations

import random
from collections.abc import Collection
from dataclasses import replace
from typing import Any

from dkv_harness.chaos.episodes.fault_log import FaultLog
from dkv_harness.chaos.episodes.faults import Faults
from dkv_harness.chaos.episodes.view import View
from dkv_harness.faults.kinds.partitions import IsolateFollower, IsolateLeader
from dkv_harness.faults.kinds.power import PowerLoss, TornWrite, cut_power
from dkv_harness.faults.kinds.process import Kill
from dkv_harness.faults.plan.step_drawing import NODE_FAULT_KINDS
from dkv_harness.faults.plan.steps import NodeFault
from dkv_harness.faults.world import World

LINKS_OWNER = 0
"""The number under which the episodes' link faults are kept in ``World.links``. No planned fault has it."""
SLOW_CLOCK_RATE = 0.1


class Injector:
    """``faults`` is the present state. ``kinds`` decides whether a kill is a power loss, and whether it tears writes.

    Invariant: a node runs unless it has a fault that ends it, or has left the cluster.
    """

    def __init__(self, world: World, view: View, log: FaultLog, kinds: Collection[str], rng: random.Random) -> None:
        self._world = world
        self._view = view
        self._log = log
        self._tearing = rng if TornWrite.name in kinds and rng.random() < 0.5 else None
        self._loses_power = PowerLoss.name in kinds
        self.faults = Faults()
        self.joiners: set[str] = set()
        """The nodes that are about to be started, whose links need their faults in advance."""
        self.tolerated_s: dict[str, float] = {}
        """For each faulty node, when a majority first served without it. From then a leader can notice the fault."""
        self._records: dict[str, int] = {}
        self._disks: dict[str, dict[str, Any]] = {}
        self._slow_clocks: set[str] = set()

    async def apply(self, faults: Faults, restarted: Collection[str] = ()) -> None:
        """Change to these faults, and kill and start the nodes in ``restarted``."""
        former = self.faults
        begun = {node: fault for node, fault in faults.nodes.items() if former.nodes.get(node) is not fault}
        ended = {node: fault for node, fault in former.nodes.items() if faults.nodes.get(node) is not fault}
        self.faults = faults
        for node in ended:
            self.tolerated_s.pop(node, None)
            if node in self._records:
                self._log.end(self._records.pop(node))
        for node, fault in begun.items():
            self._records[node] = self._log.begin(self._kind_of(node, fault), [node], f"{node} {fault}")
        # A flush that hangs cannot be ended, and a node may be about to exit after an I/O error.
        spoilt = [node for node, fault in ended.items() if fault in (NodeFault.HUNG_DISK, NodeFault.FAILING_DISK)]
        await self._kill({*restarted, *spoilt, *(node for node in begun if begun[node] is NodeFault.KILLED)})
        if resumed := [node for node in ended if ended[node] is NodeFault.PAUSED]:
            await self._world.system.resume(resumed)
        await self._set_links()
        await self._set_disks_and_clocks()
        if paused := [node for node in begun if begun[node] is NodeFault.PAUSED]:
            await self._world.system.pause(paused)  # Last, since a paused node delays each request to its fault port.
        number = self._log.begin(self._kill_kind, restarted, "restarted at once") if restarted else None
        await self.start_dead(restarted)
        if number is not None:
            self._log.end(number)

    def note_crashed(self, nodes: Collection[str]) -> None:
        """Keep these nodes down, as if they had been killed. The crash point is their recorded fault."""
        self.faults = replace(self.faults, nodes={**self.faults.nodes, **dict.fromkeys(nodes, NodeFault.KILLED)})

    async def start_dead(self, also: Collection[str] = ()) -> None:
        """Start the nodes that do not run and have no fault, such as one that has just reached a crash point."""
        view = self._view
        dead = [node for node in view.nodes if node in view.dead and (node in also or node not in self.faults.nodes)]
        if dead:
            await self.started(dead)

    async def started(self, nodes: Collection[str]) -> None:
        """Start these nodes if they do not run, and give their new processes their faults."""
        for node in nodes:
            self._disks.pop(node, None)
            self._slow_clocks.discard(node)
        self.joiners.difference_update(nodes)
        await self._set_links()
        await self._world.launch([*nodes])
        self._view.dead.difference_update(nodes)
        await self._set_disks_and_clocks()

    @property
    def _kill_kind(self) -> str:
        if not self._loses_power:
            return Kill.name
        return TornWrite.name if self._tearing else PowerLoss.name

    def _kind_of(self, node: str, fault: NodeFault) -> str:
        kind = NODE_FAULT_KINDS[fault][0]
        if kind == IsolateLeader.name and node != self._view.leader(self._view.nodes):
            return IsolateFollower.name
        return self._kill_kind if fault is NodeFault.KILLED else kind

    async def _kill(self, nodes: set[str]) -> None:
        running = [node for node in self._view.nodes if node in nodes and node not in self._view.dead]
        if not running:
            return
        if self._loses_power:
            await cut_power(self._world, running, self._tearing)
        else:
            await self._world.system.kill(running)
        self._view.dead.update(running)
        for node in running:
            self._view.fresh.pop(node, None)

    async def _set_links(self) -> None:
        """Add the new cuts before the old shapes go, and the new shapes before the old cuts, so that no link opens."""
        links = self._world.links
        names = sorted(self.joiners.union(self._view.nodes))
        cuts, shapes = self.faults.links(names, can_drop=self._world.hooks is not None)
        cuts = {link for link in cuts if self.joiners.isdisjoint(link)}  # The kernel knows only nodes that exist.
        former_cuts = links.cuts.get(LINKS_OWNER, frozenset())
        if cuts - former_cuts:
            await links.cut(LINKS_OWNER, cuts | former_cuts)
        if shapes != links.shapes.get(LINKS_OWNER, {}):
            await links.shape(LINKS_OWNER, shapes)
        if former_cuts - cuts:
            await links.cut(LINKS_OWNER, cuts)

    async def _set_disks_and_clocks(self) -> None:
        for node in self._view.nodes:
            if node not in self._view.dead:
                await self._set_disk(node)
                await self._set_clock(node)

    async def _set_disk(self, node: str) -> None:
        """Writes stay in the node's memory until they are flushed, so that each kill loses the others."""
        volatile = {"volatile": True, "torn": self._tearing is not None} if self._loses_power else {}
        disk = volatile | self.faults.disk(node)
        if disk != self._disks.get(node, {}):
            self._disks[node] = disk
            await self._world.tell(node, lambda name: self._world.system.set_disk(name, disk))

    async def _set_clock(self, node: str) -> None:
        is_slow = self.faults.nodes.get(node) is NodeFault.LATE
        if is_slow == (node in self._slow_clocks):
            return
        self._slow_clocks ^= {node}
        clock = {"monotonic": {"rate": SLOW_CLOCK_RATE if is_slow else 1.0}}
        await self._world.tell(node, lambda name: self._world.ports.clock(name, clock))
