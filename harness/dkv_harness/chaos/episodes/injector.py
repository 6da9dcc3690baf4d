"""``Injector`` injects and heals faults on the real nodes until they match a given ``Faults``, and records
each fault.
"""

import asyncio
import random
from collections.abc import Collection
from dataclasses import replace
from functools import partial

from dkv_harness.chaos.episodes.fault_log import FaultLog
from dkv_harness.chaos.episodes.faults import DROPPED, Faults
from dkv_harness.chaos.episodes.view import View
from dkv_harness.faults import evidence
from dkv_harness.faults.fault import Evidence, Injection
from dkv_harness.faults.kinds.clocks import ClockRate
from dkv_harness.faults.kinds.partitions import IsolateFollower, IsolateLeader
from dkv_harness.faults.kinds.power import PowerLoss, TornWrite, cut_power
from dkv_harness.faults.kinds.process import Kill
from dkv_harness.faults.life_cycle import HOLD_S, LifeCycle
from dkv_harness.faults.node_settings import NodeSettings
from dkv_harness.faults.plan.step_drawing import NODE_FAULT_KINDS
from dkv_harness.faults.plan.steps import NodeFault
from dkv_harness.faults.world import World

LINKS_OWNER = 0
"""The fault number under which the episodes register their link faults in ``World.links``.

It cannot collide with the number of a fault in the plan.
"""
SLOW_CLOCK_RATE = 0.1


class Injector:
    """Applies an episode's faults to the real nodes. ``faults`` has the faults that are currently in place.

    ``kinds`` are the enabled kinds of fault. They decide whether killing a node also simulates a power loss, and
    whether that leaves partial (*torn*) writes. Invariant: a node runs unless it has a fault that ends its process, or
    has left the cluster.
    """

    def __init__(self, world: World, view: View, log: FaultLog, kinds: Collection[str], rng: random.Random) -> None:
        self._world = world
        self._view = view
        self._log = log
        self._tearing = rng if TornWrite.name in kinds and rng.random() < 0.5 else None
        self._loses_power = PowerLoss.name in kinds
        self.faults = Faults()
        self.joiners: set[str] = set()
        """The new nodes that are about to be started. Faults are set on their links before they start."""
        self.tolerated_s: dict[str, float] = {}
        """For each faulty node, the time at which a majority first served without it.

        From that time on, a leader is able to notice the fault.
        """
        self._active: dict[str, list[tuple[LifeCycle, Evidence]]] = {}
        self._cut: tuple[LifeCycle, Evidence] | None = None
        """While all links are cut: that fault's record, and the function that checks whether it has had an effect."""

    async def apply(self, faults: Faults, restarted: Collection[str] = ()) -> None:
        """Inject and heal faults so that exactly ``faults`` are in place. Also kill and restart the nodes in
        ``restarted``.
        """
        former = self.faults
        begun = {node: fault for node, fault in faults.nodes.items() if former.nodes.get(node) is not fault}
        ended = {node: fault for node, fault in former.nodes.items() if faults.nodes.get(node) is not fault}
        await asyncio.gather(*map(self._end, ended))
        self.faults = faults
        await self._record_cut()
        lives = {node: self._begin(node, fault) for node, fault in begun.items()}
        # A flush that hangs cannot be ended, and a node may be about to exit after an I/O error.
        spoilt = [node for node, fault in ended.items() if fault in (NodeFault.HUNG_DISK, NodeFault.FAILING_DISK)]
        killed = [node for node in begun if begun[node] is NodeFault.KILLED]
        replaced = sorted({*restarted, *(node for node in spoilt if node not in self._view.dead)})
        restart = self._log.begin(self._kill_kind, replaced, "restarted at once") if replaced else None
        kill = await self._kill({*replaced, *killed})
        for node, life in lives.items():
            was_felt = _share_of(kill, life) if node in killed else await self._watch(node, begun[node])
            self._active[node] = [(life, was_felt)]
            if begun[node] is NodeFault.LATE:
                slowed = self._log.begin(
                    ClockRate.name, [node], f"the clock runs at {SLOW_CLOCK_RATE:g} times its rate"
                )
                self._active[node].append((slowed, partial(self._has_slow_clock, node)))
        if resumed := [node for node in ended if ended[node] is NodeFault.PAUSED]:
            await self._world.system.resume(resumed)
        await self._set_links()
        await self._set_disks_and_clocks()
        if paused := [node for node in begun if begun[node] is NodeFault.PAUSED]:
            await self._world.system.pause(paused)  # Last, since a paused node delays each request to its fault port.
        if restart is not None:
            await restart.probe(_share_of(kill, restart), hold_s=0.0)
        await self.start_dead(restarted)
        if restart is not None:
            restart.note_healed()

    def _begin(self, node: str, fault: NodeFault) -> LifeCycle:
        links = Faults({node: fault}).broken_links(self._view.nodes)
        return self._log.begin(self._kind_of(node, fault), [node], f"{node} {fault}", links)

    async def _record_cut(self) -> None:
        """Record the beginning or the end of the cut of all links."""
        if self.faults.is_frozen and self._cut is None:
            nodes = self._view.nodes
            life = self._log.begin(IsolateLeader.name, nodes, "cut all links", self.faults.broken_links(nodes))
            self._cut = life, await self._watch_links(Faults(is_frozen=True))
        elif not self.faults.is_frozen and self._cut is not None:
            self._cut[0].note_healed()
            self._cut = None

    async def probe_cut(self) -> bool:
        """Wait, for a limited time, until the cut of all links has blocked a message. Return whether it has."""
        assert self._cut is not None, "the links are not all cut"
        life, was_felt = self._cut
        return await life.probe(was_felt, hold_s=HOLD_S)

    async def _watch_links(self, faults: Faults) -> Evidence:
        """Return a function that checks whether the links that ``faults`` break have blocked any traffic since this
        call.
        """
        cuts, shapes = faults.links(self._view.nodes, can_drop=self._world.hooks is not None)
        if cuts:
            return await evidence.watch_cuts(self._world, cuts)
        return await evidence.watch_links(self._world, shapes, DROPPED)

    async def _watch(self, node: str, fault: NodeFault) -> Evidence:
        alone = Faults({node: fault})
        if fault is NodeFault.PAUSED:
            return partial(evidence.all_are, "paused", self._world, [node])
        if disk := alone.disk(node):
            return partial(evidence.disks_were_hit, self._world, [node], disk)
        return await self._watch_links(alone)

    async def _has_slow_clock(self, node: str) -> bool:
        clocks = (await self._world.ports.state(node)).get("clock", {})
        return bool(clocks.get("monotonic", {}).get("rate") == SLOW_CLOCK_RATE)

    async def _end(self, node: str) -> None:
        """Wait, for a limited time, until the node's fault has had an effect, and then record the fault's end."""
        self.tolerated_s.pop(node, None)
        for life, was_felt in self._active.pop(node, ()):
            await life.probe(was_felt, hold_s=HOLD_S)
            life.note_healed()

    def note_crashed(self, nodes: Collection[str]) -> None:
        """Record that these nodes have died at an injected crash point, and keep them down as if they had been killed.

        No new fault is logged, because the crash point is already recorded as one.
        """
        self.faults = replace(self.faults, nodes={**self.faults.nodes, **dict.fromkeys(nodes, NodeFault.KILLED)})

    async def start_dead(self, also: Collection[str] = ()) -> None:
        """Start the nodes that do not run and have no fault, such as one that has just reached a crash point."""
        view = self._view
        dead = [node for node in view.nodes if node in view.dead and (node in also or node not in self.faults.nodes)]
        if dead:
            await self.started(dead)

    async def started(self, nodes: Collection[str]) -> None:
        """Start these nodes if they do not run, and give their new processes their faults."""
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

    async def _kill(self, nodes: set[str]) -> Injection:
        running = [node for node in self._view.nodes if node in nodes and node not in self._view.dead]
        if not running:
            return Injection()
        if self._loses_power:
            kill = await cut_power(self._world, running, self._tearing)
        else:
            await self._world.system.kill(running)
            kill = Injection(tuple(running), was_felt=await evidence.all_are("dead", self._world, running))
        self._view.dead.update(running)
        for node in running:
            self._view.fresh.pop(node, None)
        return kill

    async def _set_links(self) -> None:
        """Apply the current faults to the links.

        A link can be broken either by a cut or by a setting that drops its messages (a *shape*). When it changes from
        one to the other, the new fault is added before the old one is removed. So the link never works in between.
        """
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
        """Apply the current faults to the nodes' disks and clocks.

        If power losses are enabled, the disks are also made volatile: a node keeps its writes in memory until they are
        flushed, so that a kill loses the unflushed ones.
        """
        volatile = {"volatile": True, "torn": self._tearing is not None} if self._loses_power else {}
        for node in self._view.nodes:
            if node not in self._view.dead:
                rate = SLOW_CLOCK_RATE if self.faults.nodes.get(node) is NodeFault.LATE else 1.0
                await self._world.set_node(node, NodeSettings(volatile | self.faults.disk(node), monotonic_rate=rate))


def _share_of(kill: Injection, life: LifeCycle) -> Evidence:
    """Credit one fault with its part of ``kill``, a single action that killed the nodes of several faults.

    ``life`` is the record of that fault. It is updated to list those of the fault's nodes at which the kill left a
    partial (*torn*) write. Returns a function that checks whether the kill hit any of the fault's nodes.
    """
    own = set(life.injection.nodes)
    life.injection = replace(life.injection, torn=tuple(node for node in kill.torn if node in own))

    async def has_killed() -> bool:
        return bool(kill.was_felt) and not own.isdisjoint(kill.nodes)

    return has_killed
