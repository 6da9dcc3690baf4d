"""The fault ``damaged-election`` holds an election among lagging nodes and a damaged one, with the healthy ones down.

1. As many followers as the cluster can spare are killed, and the others go on acknowledging writes.
2. All others are killed too, and a file of one of them is damaged.
3. The damaged node and the lagging ones start first.

They form a majority in which only the damaged node ever had those writes. If it votes as if it had never acknowledged
them, they are lost for good.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dkv_harness.cluster.file_damage.damage import Aim
from dkv_harness.errors import Refused
from dkv_harness.faults.fault import ClusterShape, Draft, Fault, Injection, milli
from dkv_harness.faults.kinds.corruption import Corruption, damage, victims
from dkv_harness.faults.kinds.process import poll_for, poll_until
from dkv_harness.faults.world import World

if TYPE_CHECKING:
    import random

BEHIND_S = (0.4, 1.0)
"""The range of the time for which some followers are down at the start of ``damaged-election``.

It is enough for them to miss a hundred writes.
"""
START_S = 10.0
"""The timeout for the damaged node and the lagging nodes to answer or exit after they are restarted.

Each needs a second of CPU time, which takes much longer on a busy machine.
"""
ELECTION_S = 2.5
LAST_S = 0.5
"""How much longer ``probe`` waits for an election if all restarted nodes are up when the fault's time is over.

It is short because the fault's planned duration already includes ELECTION_S, which is two election timeouts. In that
time the restarted damaged and lagging nodes can elect a leader.
"""
SERVING_S = 0.7
"""How long clients may use a leader that the damaged and lagging nodes have elected.

In this time they read from it, and overwrite the data that it lacks.
"""


class DamagedElection(Corruption):
    """A fault that holds an election among lagging followers and a node with a damaged file, while the others are down.

    The module docstring lists its three steps. The kind of damage is random. The parameter ``behind_s`` is how long the
    lagging followers miss writes (step 1).
    """

    name = "damaged-election"
    does = "starts a damaged node and the lagging nodes before the healthy ones"

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        behind_s = milli(rng.uniform(*BEHIND_S))
        return Draft(milli(behind_s + ELECTION_S + SERVING_S), ("all",), {"behind_s": behind_s})

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        if len(nodes) < max(self.nodes_min, len(world.survey.names)):
            raise Refused("this fault cannot start, because another fault is using some nodes")
        (victim,) = await victims(world, fault, (), rng.sample(nodes, len(nodes)))
        followers = [name for name in nodes if name not in (victim, world.survey.claimant)]
        behind = rng.sample(followers, ClusterShape(len(nodes)).spare)
        others = [name for name in nodes if name not in (victim, *behind)]
        # With an even number of nodes, one more must start early to make a majority. That node has all the writes.
        first = [victim, *behind, *others[: 1 - len(nodes) % 2]]
        await world.system.kill(behind)
        await poll_for(world, fault.parameters["behind_s"])
        await world.system.kill([victim, *others])
        at_s = world.clock()
        what = await damage(world, [victim], Aim(), rng)
        await world.launch(first)
        detail = f"{what}; it starts first, with {', '.join(behind)}, which had been away"
        return Injection(nodes, detail=detail, facts={name: {} for name in first}, at_s=at_s)

    async def probe(self, world: World, fault: Fault, injection: Injection) -> bool | None:
        """Wait for the election, and send reads to its winner. On a busy machine the nodes get extra time to start."""

        def have_started() -> bool:
            samples = (world.survey.samples[name] for name in injection.facts if name in world.survey.samples)
            return all(sample.role or sample.damage or sample.process == "dead" for sample in samples)

        await world.poll()
        election_s = LAST_S if have_started() else ELECTION_S
        await poll_until(world, START_S, have_started)
        if await poll_until(world, election_s, lambda: bool(world.survey.claimant)):
            await world.read_at([world.survey.claimant])
            await poll_for(world, SERVING_S)
        return True  # ``damage`` raises unless a file has changed
