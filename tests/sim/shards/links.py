"""Frames between processes: in order as a rule, and in a storm also lost, late or repeated, even to a later life."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from dkv.raft.contracts import GroupId, NodeId

if TYPE_CHECKING:
    from tests.sim.shards.world import World

Link = tuple[NodeId, NodeId]
Frames = Sequence[tuple[GroupId, bytes]]


class Links:
    """``harm``: the share of writes that meet a mishap. ``cut`` has what waits on each link that carries nothing."""

    def __init__(self, world: World) -> None:
        self._world, self._clock, self._rng = world, world.clock, world.rng
        self._last_arrival: dict[Link, float] = defaultdict(float)
        self.cut: dict[Link, list[Frames]] = {}
        self.harm = 0.0

    def delay_s(self) -> float:
        return self._world.profile.delay_s * (0.1 + 4 * self._rng.random() ** 8)

    def send(self, sender: NodeId, receiver: NodeId, frames: Frames) -> None:
        link = (sender, receiver)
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
        self._last_arrival[link] = at = max(self._last_arrival[link], at)
        self._clock.at(at, arrive)

    def _arrive(self, link: Link, frames: Frames) -> None:
        if link in self.cut:
            self.cut[link].append(frames)
        elif process := self._world.processes.get(link[1]):
            process.loop.call_soon(process.receive, link[0], frames)

    def connect(self) -> None:
        """Every link that can be made."""
        for node, process in self._world.processes.items():
            for other in self._world.processes:
                if other != node and other not in process.up and (node, other) not in self.cut:
                    process.up.add(other)
                    process.loop.call_soon(process.host.peer_up, other)

    def disconnect(self, sender: NodeId, receiver: NodeId, *, reset: bool) -> None:
        if (process := self._world.processes.get(sender)) and receiver in process.up:
            process.up.discard(receiver)
            process.loop.call_soon(partial(process.host.peer_down, receiver, reset=reset))

    def heal(self, links: Sequence[Link]) -> None:
        """What has waited arrives after all, or goes with its connection."""
        for link in links:
            waiting = self.cut.pop(link, [])
            if self._rng.random() < 0.5:
                self.disconnect(*link, reset=False)
            else:
                for frames in waiting:
                    self._arrive(link, frames)
        self.connect()
