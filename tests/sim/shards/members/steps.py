"""The steps that directed tests of joins and leaves share."""

from dkv.kv.commands import Command, Op
from dkv.slots import HOME
from tests.sim.shards.members.world import MembersWorld
from tests.sim.shards.process import NODES

N1, N2, N3, N4, N5, N6 = NODES


def world_of(nodes, groups=1, new_world=MembersWorld, **more):
    """n1 leads the home group when the plot begins."""
    profile = {"replicas": 3, "balance": True, "cluster_size": None, "failed_after_s": 300.0, "damage": False}
    return new_world(0, nodes=nodes, groups=groups, delay_s=0.005, **profile | more)


def links_between(node, others):
    return [link for other in others if other != node for link in ((node, other), (other, node))]


async def kill(world, node):
    world.clock.after(0, lambda: world.kill(node))
    await world.until(lambda: node not in world.processes)


async def add(world, limit_s=5):
    node = world.add()
    await world.within(limit_s, lambda: node in world.voters, f"{node} gets no vote")


async def write(world):
    leader = world.leader(HOME).me
    await world.call(leader, lambda at, deadline: at.store.write([Command(Op.CLOCK)], deadline=deadline), 5)


async def serves_with(world, nodes):
    assert world.majority.is_among(nodes)
    await world.majority.heal(nodes)
    await world.check_recovery(f"with {nodes}")
