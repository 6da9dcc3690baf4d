"""What befalls the files in a world of the kind "damage", and how a damaged node comes back.

Damage hits a stopped node, and a minority at most. A node counts until it has started and committed, if the damage was
harmless, or else until a new identity votes in its place. The leader removes the former one first, which it can only
with a healthy majority.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from dkv.errors import DkvError
from dkv.raft.contracts import Damaged, NodeId
from tests.sim.clients import Reply
from tests.sim.file_disk import FileDisk
from tests.sim.files import MemoryFiles
from tests.sim.misfortunes import burst, start_again
from tests.sim.node import GROUP
from tests.sim.truth import Violation

if TYPE_CHECKING:
    from tests.sim.world import World

FIRST_S = 0.35
"""By then there is a leader, and something to lose."""
PAUSE_S_MAX = 0.4
ASK_S = 0.05
"""Between two requests to the leader, of a node that mends itself."""
OPERATIONS_MAX = 8
"""Before a crash within the files: a record takes three, and a roll eight."""


class Damages:
    """``unmended``: the nodes that count against the minority, by the identity that was hit."""

    def __init__(self, world: World) -> None:
        self._world, self._rng, self._clock = world, world.rng, world.clock
        self.unmended: set[NodeId] = set()
        self._successors: dict[NodeId, NodeId] = {}

    def begin(self) -> None:
        self._clock.after(FIRST_S + self._rng.random() * PAUSE_S_MAX, self._strike)

    def _strike(self) -> None:
        if not self._world.calm:
            self._clock.after(self._rng.random() * PAUSE_S_MAX, self._strike)
            self._rng.choice((self._crash_within_files, self._damage_one, self._damage_beside_a_laggard))()
            if self._rng.random() < 0.2:
                self._add_foreign_checkpoint()

    def _add_foreign_checkpoint(self) -> None:
        """That is no damage, so it may hit any node."""
        if (me := self._world.any_node()) is not None:
            self._world.crash(me)
            self._world.disks[me].directory.add_foreign_checkpoint(GROUP)
            self._world.counts["foreign checkpoints"] += 1
            self._start_soon(me)

    # ---- crashes

    def _crash_within_files(self) -> None:
        """Of one node, or of all at about the same time."""
        nodes = list(self._world.nodes)
        for me in nodes if self._rng.random() < 0.3 else self._rng.sample(nodes, min(1, len(nodes))):
            self._world.disks[me].directory.files.crash_after(self._rng.randrange(OPERATIONS_MAX))

    def crashed(self, files: MemoryFiles) -> None:
        world = self._world
        (me,) = (me for me, disk in world.disks.items() if disk.directory.files is files)
        world.counts["crashes within the files"] += 1
        world.crash(me)
        if self._rng.random() < 0.3:
            self._damage(me)
        self._start_soon(me)

    def _start_soon(self, me: NodeId, after_s: float = 0.0) -> None:
        self._clock.after(after_s + self._rng.random() * 0.05, partial(start_again, self._world, me))

    # ---- damage

    def _may_damage(self, me: NodeId) -> bool:
        is_spared = self._world.calm or me in self.unmended or me in self._successors.values()
        return not is_spared and 2 * (len(self.unmended) + 1) < len(self._world.founders)

    def _damage(self, me: NodeId) -> None:
        if self._may_damage(me):
            self.unmended.add(me)
            self._world.counts[self._world.disks[me].directory.corrupt()] += 1

    def _damage_one(self) -> None:
        if (me := self._world.any_node()) is not None and self._may_damage(me):
            self._world.crash(me)
            self._damage(me)
            self._start_soon(me)

    def _damage_beside_a_laggard(self) -> None:
        """As many followers stop as can be spared, and fall behind. Then the power goes, and one of the others is
        damaged. It starts first, with those that are behind: together they are a majority."""
        world, leader = self._world, self._world.any_node(leader=1.0)
        if leader is None or self.unmended or len(world.nodes) < len(world.founders):
            return
        behind = self._rng.sample([me for me in world.nodes if me != leader], len(world.founders) // 2)
        for me in behind:
            world.crash(me)
        burst(world, leader)
        self._clock.after(0.02 + self._rng.random() * 0.08, partial(self._black_out, behind))

    def _black_out(self, behind: list[NodeId]) -> None:
        world = self._world
        ahead = [me for me in world.nodes if me not in behind]
        if world.calm or not ahead or not self._may_damage(victim := self._rng.choice(ahead)):
            return
        for me in list(world.nodes):
            world.crash(me)
        self._damage(victim)
        world.counts["starts beside a laggard"] += 1
        for me in world.disks:
            self._start_soon(me, 0.0 if me in (victim, *behind) else 1.5 * world.options.election_timeout_max_s)

    # ---- what comes of it

    def committed(self, me: NodeId) -> None:
        if me in self.unmended:
            self.unmended.remove(me)
            self._world.counts["harmless"] += 1

    def found(self, me: NodeId, error: Damaged) -> None:
        """At a start. That identity never runs again."""
        if me not in self.unmended:
            raise Violation(f"{me} has taken a crash for damage: {error.what}") from error
        del self._world.disks[me]
        self._mend(me)

    def _mend(self, former: NodeId) -> None:
        world = self._world
        if former not in self.unmended:
            return
        self._clock.after(ASK_S, partial(self._mend, former))
        me = world.any_node(leader=1.0)
        if me is None or not world.nodes[me].replica.is_leader:
            return
        replica = world.nodes[me].replica
        if former in self._successors:
            replica.add_voter(self._successors[former], Reply(lambda _, error: self._added(former, error)))
        else:
            replica.remove_voter(former, Reply(lambda _, error: self._removed(former, error)))
        world.nodes[me].wake()

    def _removed(self, former: NodeId, error: DkvError | None) -> None:
        world = self._world
        if error is None and former in self.unmended and former not in self._successors:
            me = self._successors[former] = world.new_identity()
            world.disks[me] = FileDisk(world.founders, self._rng)
            self._start_soon(me)

    def _added(self, former: NodeId, error: DkvError | None) -> None:
        if error is None and self._successors.pop(former, None) is not None:
            self.unmended.remove(former)
            self._world.counts["mended"] += 1
