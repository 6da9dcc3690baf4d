"""Frames between processes: in order as a rule, and in a storm also lost, late or repeated, even to a later life."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from dkv.raft.contracts import GroupId, NodeId

if TYPE_CHECKING:
    from tests.sim.shards.world import World

Link = tuple[NodeId, NodeId]
Frames = Sequence[tuple[GroupId, bytes]]

SILENT_S = 3.0
"""After this time the product closes a link whose receiver acknowledges nothing."""
CHECK_INTERVAL_S = 0.25


class Links:
    """``harm``: the share of writes that meet a mishap. ``cut`` has what waits on each link that carries nothing."""

    def __init__(self, world: World) -> None:
        self._world, self._clock, self._rng = world, world.clock, world.rng
        self._last_arrival: dict[Link, float] = defaultdict(float)
        self.cut: dict[Link, list[Frames]] = {}
        self.harm = 0.0
        self.added_delays_s: dict[Link, float] = {}
        self.on_send: Callable[[Link, Frames], None] = lambda link, frames: None
        self._silent_since: dict[Link, float] = {}

    def are_connected(self, one: NodeId, other: NodeId) -> bool:
        return (one, other) not in self.cut and (other, one) not in self.cut

    def delay_s(self) -> float:
        return self._world.profile.delay_s * (0.1 + 4 * self._rng.random() ** 8)

    def send(self, sender: NodeId, receiver: NodeId, frames: Frames) -> None:
        link = (sender, receiver)
        self.on_send(link, frames)
        arrive = partial(self._arrive, link, frames)
        if self._rng.random() < self.harm:
            mishap = self._rng.choice(("lost", "late", "late", "repeated"))
            self._world.counts[f"frames {mishap}"] += len(frames)
            if mishap != "lost":
                self._clock.after(2.5 * self._rng.random() ** 3, arrive)
            if mishap != "repeated":
                return
        # Frames arrive on a grid of time, so that several share a turn and an entry, as at a busy node.
        grid_s = self._world.profile.delay_s
        at = ((self._clock.time + self.delay_s()) // grid_s + 1) * grid_s
        at += self.added_delays_s.get(link, 0.0)
        self._last_arrival[link] = at = max(self._last_arrival[link], at)
        self._clock.at(at, arrive)

    def _arrive(self, link: Link, frames: Frames) -> None:
        if link in self.cut:
            self.cut[link].append(frames)
        elif process := self._world.processes.get(link[1]):
            process.loop.call_soon(process.receive, link[0], frames)

    def connect(self) -> None:
        """Make every link that can be made. As in the product, a node dials only the addresses that it was given."""
        processes = self._world.processes
        for node, process in processes.items():
            for other in process.addresses:
                if other != node and other not in process.up and self._carries(node, other):
                    process.up.add(other)
                    process.loop.call_soon(process.host.peer_up, other)
                    for on_caller in processes[other].on_caller:
                        processes[other].loop.call_soon(on_caller, node)

    def _carries(self, sender: NodeId, receiver: NodeId) -> bool:
        process = self._world.processes.get(receiver)
        return process is not None and not process.loop.is_paused and (sender, receiver) not in self.cut

    def keep_up(self) -> None:
        """From now on close silent links, which loses what waits in them, and dial again."""
        now = self._clock.time
        running = [process for process in self._world.processes.values() if not process.loop.is_paused]
        links = [(process.me, other) for process in running for other in sorted(process.up)]
        self._silent_since = {link: self._silent_since.get(link, now) for link in links if not self._carries(*link)}
        for link, since in self._silent_since.items():
            if now - since >= SILENT_S:
                self.disconnect(*link, reset=False)
                self.cut.get(link, []).clear()
        self.connect()
        self._clock.after(CHECK_INTERVAL_S, self.keep_up)

    def disconnect(self, sender: NodeId, receiver: NodeId, *, reset: bool) -> None:
        if (process := self._world.processes.get(sender)) and receiver in process.up:
            process.up.discard(receiver)
            process.loop.call_soon(partial(process.host.peer_down, receiver, reset=reset))

    def sever(self, links: Sequence[Link]) -> None:
        for link in links:
            self.cut.setdefault(link, [])

    def heal(self, links: Sequence[Link]) -> None:
        """What has waited arrives after all, or goes with its connection."""
        for link in links:
            self.added_delays_s.pop(link, None)
            waiting = self.cut.pop(link, [])
            if self._rng.random() < 0.5:
                self.disconnect(*link, reset=False)
            else:
                for frames in waiting:
                    self._arrive(link, frames)
        self.connect()
