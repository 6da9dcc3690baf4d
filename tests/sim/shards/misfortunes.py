"""Crashes, cuts and pauses: at random times, and right behind the steps of moves and transactions."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from dkv.kv.sharded import entries
from dkv.raft.contracts import GroupId, NodeId
from tests.sim.shards.links import Link

if TYPE_CHECKING:
    from tests.sim.shards.process import Process
    from tests.sim.shards.world import World


class Misfortunes:
    """Each ends by itself, or with ``end``."""

    def __init__(self, world: World) -> None:
        self._world, self._rng, self._clock = world, world.rng, world.clock
        self._remedies: list[Callable[[], None]] = []
        self._is_on = False

    def begin(self, storm_s: float) -> None:
        self._is_on, self._world.links.harm = True, self._world.profile.harm
        for _ in range(self._world.profile.blows):
            self._clock.after(self._rng.random() * storm_s, self._strike)

    def end(self) -> None:
        self._is_on, self._world.links.harm = False, 0.0
        for remedy in self._remedies:
            self._clock.after(0, partial(self._mend, remedy))

    def at_step(self, group: GroupId, step: entries.Step) -> None:
        """Aims at the group's leader, or at the transaction's coordinator."""
        if self._rng.random() < (0.01 if isinstance(step, entries.TxnStep) else 0.02):
            victims = [self._world.leader(group)]
            if isinstance(step, entries.Prepare | entries.Finish):
                victims += [each for node, each in self._world.processes.items() if node.startswith(step.txn.node)]
            delay_s = self._rng.choice((0, self._world.links.delay_s()))
            self._clock.after(delay_s, partial(self._strike, self._rng.choice(victims)))

    def _strike(self, process: Process | None = None) -> None:
        living = list(self._world.processes.values())
        if self._is_on and living:
            (blow,) = self._rng.choices((self._doom, self._pause, self._cut, self._black_out), (8, 5, 6, 1))
            blow(process if process in living else self._rng.choice(living))

    def _later(self, remedy: Callable[[], None]) -> None:
        self._remedies.append(remedy)
        self._clock.after(
            0.05 + self._world.profile.storm_s * self._rng.random() ** 3 * self._is_on, partial(self._mend, remedy)
        )

    def _mend(self, remedy: Callable[[], None]) -> None:
        if remedy in self._remedies:
            self._remedies.remove(remedy)
            remedy()

    def _doom(self, process: Process) -> None:
        process.is_doomed = True
        self._clock.after(self._rng.choice((0, 0.05)), partial(self.crash, process))

    def crash(self, process: Process) -> None:
        if self._world.processes.get(process.me) is process:
            self._world.note("crashes", process.me)
            self._world.kill(process.me)
            self._later(partial(self._world.start, process.me))

    def _black_out(self, _: Process) -> None:
        self._world.note("crashes of all nodes")
        for process in list(self._world.processes.values()):
            self.crash(process)

    def _pause(self, process: Process) -> None:
        self._world.note("pauses", process.me)
        process.loop.is_paused = True
        self._later(process.loop.resume)

    def _cut(self, process: Process) -> None:
        links = self._links_of(process)
        self._world.note("cuts", links)
        self._world.links.sever(links)
        self._later(partial(self._world.links.heal, links))

    def _links_of(self, process: Process) -> list[Link]:
        """To all others or to one, both ways or one way."""
        others: list[NodeId] = [node for node in self._world.disks if node != process.me]
        others = others if self._rng.random() < 0.7 else [self._rng.choice(others)]
        out, back = [(process.me, node) for node in others], [(node, process.me) for node in others]
        return self._rng.choice((out + back, out + back, out, back))
