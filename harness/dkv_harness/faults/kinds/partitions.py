"""Network partitions, each of which cuts a set of directed links.

A plan gives the nodes of a side by role ("leader", "any"), not by name. With "any", the leader may be on either side.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, ClassVar

from dkv_harness.cluster.access.links import both_ways
from dkv_harness.faults import evidence
from dkv_harness.faults.fault import ClusterShape, Draft, Family, Fault, Injection, Kind, milli
from dkv_harness.faults.world import World
from dkv_harness.interfaces import Ability, Link

if TYPE_CHECKING:
    import random

CUT_S = ((0.5, 1.6), (1.6, 4.5))
"""The two ranges from which a partition's duration is drawn.

The short range is close to the election timeout, so that messages sent before the cut arrive after a new leader is
elected. The long range gives the two sides time to diverge, and to fill a log.
"""


class Partition(Kind):
    """Base of the partitions. A subclass chooses its targets in ``draw``, and may override ``cuts``."""

    family = Family.PARTITION
    needs = frozenset({Ability.CUT})
    claims = False
    nodes_min = 3

    def cuts(self, fault: Fault, side: Sequence[str], nodes: Sequence[str]) -> Iterable[Link]:
        """Return the links to cut. By default: between the targets (``side``) and all other nodes, both ways."""
        return both_ways(side, [name for name in nodes if name not in side])

    def duration(self, rng: random.Random) -> float:
        return milli(rng.uniform(*rng.choice(CUT_S)))

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        links = tuple(sorted(self.cuts(fault, nodes, world.survey.names)))
        was_hit = await evidence.watch_cuts(world, links)
        await world.links.cut(fault.number, links)
        return Injection(nodes, links, evidence=was_hit, at_s=world.clock())

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        await world.links.release(fault.number)


class Halves(Partition):
    """Splits the cluster as evenly as possible: five nodes into 2 | 3, four into 2 | 2."""

    name = "partition-halves"
    does = "splits the cluster into two halves"

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(self.duration(rng), ("any",) * (cluster.nodes // 2))


class MinorityLeader(Partition):
    """Cuts off a minority that includes the leader, and has as many nodes as the cluster can lose."""

    name = "partition-minority-leader"
    does = "cuts off a minority that includes the leader"

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(self.duration(rng), ("leader", *["any"] * (cluster.spare - 1)))


class Ring(Partition):
    """Links each node only to its neighbours in a ring, so that every node reaches a different majority."""

    name = "partition-ring"
    does = "lets each node reach only its neighbours in a ring"
    nodes_min = 4

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(self.duration(rng), ("all",))

    def lost(self, draft: Draft | Fault, cluster: ClusterShape) -> int:
        return cluster.spare

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        return await super().inject(world, fault, tuple(rng.sample(nodes, len(nodes))), rng)

    def cuts(self, fault: Fault, side: Sequence[str], nodes: Sequence[str]) -> Iterable[Link]:
        count = len(side)
        # The number of neighbours kept on each side. Together with the node itself they are at least a majority.
        reach = (count // 2 + 1) // 2
        for i, a in enumerate(side):
            for j, b in enumerate(side):
                if min((i - j) % count, (j - i) % count) > reach:
                    yield (a, b)


class Bridge(Partition):
    """Splits the cluster into two halves, and one node that still reaches both."""

    name = "partition-bridge"
    does = "splits the cluster into two halves, which one node still connects"

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        others = ["any"] * ((cluster.nodes - 1) // 2)
        return Draft(self.duration(rng), (rng.choice(("leader", "follower")), *others))

    def lost(self, draft: Draft | Fault, cluster: ClusterShape) -> int:
        return cluster.spare

    def cuts(self, fault: Fault, side: Sequence[str], nodes: Sequence[str]) -> Iterable[Link]:
        return both_ways(side[1:], [name for name in nodes if name not in side])


class IsolateLeader(Partition):
    """Cuts the leader off from all other nodes."""

    name = "isolate-leader"
    does = "cuts the leader off from all other nodes"
    target: ClassVar[str] = "leader"

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(self.duration(rng), (self.target,))


class IsolateFollower(IsolateLeader):
    """Cuts a follower off from all other nodes, so that it keeps trying to start an election."""

    name = "isolate-follower"
    does = "cuts a follower off from all other nodes"
    target = "follower"


class OneWay(Partition):
    """Cuts a node's incoming ("deaf") or outgoing ("mute") links, with all other nodes or with only one."""

    name = "one-way"
    does = "cuts only a node's incoming or only its outgoing links"

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        role = rng.choice(("leader", "follower"))
        parameters = {"sense": rng.choice(("deaf", "mute")), "towards": rng.choice(("all", "all", "one"))}
        return Draft(self.duration(rng), (role, "any"), parameters)

    def lost(self, draft: Draft | Fault, cluster: ClusterShape) -> int:
        return 1

    def cuts(self, fault: Fault, side: Sequence[str], nodes: Sequence[str]) -> Iterable[Link]:
        node = side[0]
        others = side[1:2] if fault.parameters["towards"] == "one" else nodes
        for other in others:
            if other != node:
                yield (other, node) if fault.parameters["sense"] == "deaf" else (node, other)
