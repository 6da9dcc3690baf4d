"""Faults that end by themselves during a storm. Those that are in force at its end stay until they are healed."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import TYPE_CHECKING

from dkv.raft.configuration import is_change
from dkv.raft.contracts import NodeId
from dkv.raft.messages import AppendEntries, decode, name_of
from dkv.slots import HOME
from tests.sim.shards.links import Frames, Link
from tests.sim.shards.misfortunes import Misfortunes
from tests.sim.shards.process import Process
from tests.sim.shards.storage import DiskFault

if TYPE_CHECKING:
    from tests.sim.shards.world import World

CHANGE = "a change of the voters"
AIMS = (CHANGE, "RequestVote", "Vote", "PreVoteReply", "TimeoutNow", "SnapshotChunk", "ReadProbeReply")
"""The messages that may draw a fault on their sender or receiver, before they arrive or just after."""


class LastingFaults(Misfortunes):
    """Each world favours some kinds of fault, so that their rare combinations are frequent in some."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        kinds = (self.crash, self._doom, self._black_out, self._pause, self._cut, self._cut, self._split)
        kinds += (self._flap, self._delay, self._break_disk, self._break_disk)
        self._kinds = (*kinds, *self._rng.sample(kinds, 3) * 3)
        self._aimed: list[str] = []
        self._flapping: dict[Link, object] = {}
        world.links.on_send = self._at_message

    def begin(self, storm_s: float) -> None:
        self._is_on = True
        self._world.links.harm = self._world.profile.harm
        self._aimed = [aim for aim in AIMS if self._rng.random() < 0.5]
        for _ in range(self._rng.randrange(4)):
            victim = self._rng.choice((self._world.leader(HOME), None))
            self._clock.after(self._rng.random() ** 2 * storm_s, partial(self._strike, victim))

    def end(self) -> None:
        self._world.is_stormy = False
        self._remedies = []
        self._aimed = []
        super().end()

    def disable(self, node: NodeId) -> None:
        """Give a node outside the majority a further fault, often one under which it misses everything."""
        if (process := self._world.processes.get(node)) is not None:
            self._rng.choice((self._isolate, self._stall_disk, *self._rng.sample(self._kinds, 2)))(process)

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
        """The storm often ends here, so that the majority has to recover from exactly this moment."""
        for group, body in frames if self._aimed else ():
            if group in self._world.truth.groups and (aim := _aim_of(body)) in self._aimed:
                self._aimed.remove(aim)
                self._world.note("faults at a message", aim, link)
                delay_s = self._rng.choice((0, 0, 2 * self._world.profile.delay_s))
                for node in self._rng.choice((link[:1], link[:1], link[1:], link)):
                    self._clock.after(delay_s, partial(self._strike, self._world.processes.get(node)))
                if self._rng.random() < 0.4:
                    self._clock.after(delay_s, self.end)

    def _strike(self, process: Process | None = None) -> None:
        running = list(self._world.processes.values())
        if self._is_on and running:
            self._rng.choice(self._kinds)(process if process in running else self._rng.choice(running))

    def _later(self, remedy: Callable[[], None]) -> None:
        if self._is_on:
            super()._later(remedy)

    def _stall_disk(self, process: Process) -> None:
        self._break_disk(process, (DiskFault.HUNG, DiskFault.FULL))

    def _break_disk(self, process: Process, faults: Sequence[DiskFault] = tuple(DiskFault)) -> None:
        process.storage.fault = self._rng.choice(faults)
        self._world.note(f"{process.storage.fault} disks", process.me)
        self._later(partial(setattr, process.storage, "fault", None))

    def _isolate(self, process: Process) -> None:
        self._split(process, share=0.0)

    def _split(self, process: Process, share: float = 0.3) -> None:
        nodes = list(self._world.disks)
        side = [node for node in nodes if node == process.me or self._rng.random() < share]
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


def _aim_of(body: bytes) -> str:
    message = decode(body)
    if isinstance(message, AppendEntries) and any(is_change(entry.command) for entry in message.entries):
        return CHANGE
    return name_of(body)
