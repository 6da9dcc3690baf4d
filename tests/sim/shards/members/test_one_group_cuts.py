"""With one group, the leadership moves away from a cut link, and the cluster stays unsharded."""

import asyncio

import pytest

from dkv.placement import flapping
from dkv.slots import HOME
from tests.sim.shards.members.replacement import is_ready
from tests.sim.shards.members.steps import N1, N2, N3, N4, N5, kill, links_between, world_of
from tests.sim.shards.process import NODES

pytestmark = pytest.mark.plain


@pytest.mark.parametrize(
    ("nodes", "links"),
    [
        (3, [(N1, N2)]),
        (3, [(N2, N1)]),
        (3, links_between(N1, [N2])),
        (5, links_between(N2, [N1, N3, N4])),
        (5, links_between(N1, [N2]) + links_between(N3, [N4])),
    ],
)
def test_every_node_serves_again_after_a_link_is_cut_in_an_unsharded_cluster(nodes, links):
    world = world_of(nodes)

    async def plot():
        world.links.sever(links)
        await asyncio.sleep(12)
        elections = world.counts["elections"]
        for node in world.present():
            assert await is_ready(world, node)
        await asyncio.sleep(10)
        assert world.counts["elections"] == elections
        assert world.leader(HOME).home.machine.shard is None
        assert world.leader(HOME).sharding.routing.table.version == 0

    world.run(plot)


@pytest.mark.parametrize("fault", ["dead", "isolated"])
def test_a_dead_or_isolated_follower_causes_no_leadership_transfer(fault):
    world = world_of(3)

    async def plot():
        if fault == "dead":
            await kill(world, N2)
        else:
            world.links.sever(links_between(N2, NODES))
        await asyncio.sleep(20)
        await world.majority.heal(world.present())
        await asyncio.sleep(10)
        assert world.counts["elections"] == 1

    world.run(plot)


@pytest.mark.parametrize("groups", [1, 2])
def test_the_leader_stays_despite_a_cut_link_if_configured_to_stay(groups):
    world = world_of(3, groups, on_cut_link="stay")

    async def plot():
        world.links.sever(links_between(N1, [N2]))
        await asyncio.sleep(20)
        assert world.leader(HOME).me == N1
        assert not await is_ready(world, N2)

    world.run(plot)


def test_nodes_whose_link_was_recently_cut_are_not_chosen_as_the_next_leader():
    world = world_of(5)

    async def plot():
        flapping.HOLD_S = 30.0  # The world restores it.
        world.links.sever(links_between(N3, [N2, N4]))
        await asyncio.sleep(10)
        await world.majority.heal(world.present())
        world.links.sever(links_between(N1, [N2]))
        await asyncio.sleep(12)
        assert world.leader(HOME).me == N5

    world.run(plot)
