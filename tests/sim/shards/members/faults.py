"""Faults that end by themselves during a storm. Those that are in force at its end stay until they are healed."""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import TYPE_CHECKING

from dkv.raft.contracts import NodeId
from dkv.raft.messages import NAMES, name_of
from dkv.slots import HOME
from tests.sim.shards.links import Frames, Link
from tests.sim.shards.misfortunes import Misfortunes
from tests.sim.shards.process import Process
from tests.sim.shards.storage import DiskFault

if TYPE_CHECKING:
    from tests.sim.shards.world import World

AIMED_MESSAGES = 4
"""In each storm, so many types of message draw a fault on their sender or receiver, once each."""


class LastingFaults(Misfortunes):
    """Each world favours some kinds of fault, so that their rare combinations are frequent in some."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        kinds = (self.crash, self._doom, self._pause, self._cut, self._cut, self._split)
        kinds += (self._flap, self._delay, self._break_disk, self._break_disk)
        self._kinds = (*kinds, *self._rng.sample(kinds, 3) * 3)
        self._aimed: list[str] = []
        self._flapping: dict[Link, object] = {}
        world.links.on_send = self._at_message

    def begin(self, storm_s: float) -> None:
        self._is_on = True
        self._world.links.harm = self._world.profile.harm
        self._aimed = self._rng.sample(list(NAMES.values()), AIMED_MESSAGES)
        for _ in range(self._rng.randrange(4)):
            victim = self._rng.choice((self._world.leader(HOME), None))
            self._clock.after(self._rng.random() * storm_s, partial(self._strike, victim))

    def end(self) -> None:
        self._remedies = []
        self._aimed = []
        super().end()

    def inject(self, node: NodeId) -> None:
        if (process := self._world.processes.get(node)) is not None:
            self._rng.choice(self._kinds)(process)

    def heal(self, nodes: Collection[NodeId]) -> None:
        """These nodes, and the links between them."""
        for node in nodes:
            self._world.start(node)
            if (process := self._world.processes.get(node)) is not None:
                process.storage.fault = None
                process.loop.resume()
        self._heal_links([(a, b) for a in nodes for b in nodes if self._is_faulty((a, b))])

    def are_linked(self, one: NodeId, other: NodeId) -> bool:
        return not self._is_faulty((one, other)) and not self._is_faulty((other, one))

    def _is_faulty(self, link: Link) -> bool:
        links = self._world.links
        return link in links.cut or link in links.added_delays_s or link in self._flapping

    def _heal_links(self, links: list[Link]) -> None:
        for link in links:
            self._flapping.pop(link, None)
        self._world.links.heal(links)

    def _at_message(self, link: Link, frames: Frames) -> None:
        if self._aimed and (name := name_of(frames[0][1])) in self._aimed and self._rng.random() < 0.5:
            self._aimed.remove(name)
            victim = self._world.processes.get(self._rng.choice(link))
            self._clock.after(self._rng.choice((0, self._world.profile.delay_s)), partial(self._strike, victim))

    def _strike(self, process: Process | None = None) -> None:
        if self._is_on and self._world.processes:
            self.inject(process.me if process else self._rng.choice(list(self._world.processes)))

    def _later(self, remedy: Callable[[], None]) -> None:
        if self._is_on:
            super()._later(remedy)

    def _break_disk(self, process: Process) -> None:
        process.storage.fault = self._rng.choice(list(DiskFault))
        self._world.note(f"{process.storage.fault} disks", process.me)
        self._later(partial(setattr, process.storage, "fault", None))

    def _split(self, process: Process) -> None:
        nodes = list(self._world.disks)
        side = [node for node in nodes if node == process.me or self._rng.random() < 0.3]
        links = [(a, b) for a in nodes for b in nodes if (a in side) != (b in side)]
        self._world.note("partitions", side)
        self._world.links.sever(links)
        self._later(partial(self._heal_links, links))

    def _delay(self, process: Process) -> None:
        links = self._links_of(process)
        delay_s = self._rng.choice((0.05, 0.3, 1.0))
        self._world.note("delays", delay_s, links)
        self._world.links.added_delays_s |= dict.fromkeys(links, delay_s)
        self._later(partial(self._heal_links, links))

    def _flap(self, process: Process) -> None:
        links = self._links_of(process)
        down_s, up_s = (0.1 * 20 ** self._rng.random() for _ in range(2))

        def flip(goes_down: bool) -> None:
            if ours := [link for link in links if self._flapping.get(link) is flip]:
                change = self._world.links.sever if goes_down else self._world.links.heal
                change(ours)
                self._clock.after(down_s if goes_down else up_s, partial(flip, not goes_down))

        self._world.note("flapping links", f"down {down_s:.2f} s, up {up_s:.2f} s", links)
        self._flapping |= dict.fromkeys(links, flip)
        flip(True)
        self._later(partial(self._heal_links, links))
