"""A sharded cluster serves every key at every node across a cut link, and keeps leaderships from flapping nodes."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import combinations, permutations

import pytest

from dkv.kv.commands import Op
from dkv.placement import flapping
from dkv.protocol.levels import Level
from dkv.slots import HOME
from tests.sim.shards import peace
from tests.sim.shards.links import Link
from tests.sim.shards.process import NODES, Process
from tests.sim.shards.world import World

pytestmark = pytest.mark.plain

GROUPS = (1, 2, 3)
RECOVERY_S = 9.0
HOLD_S = 8.0


def run(plot: Callable[[World], Awaitable[None]], nodes: int = 3, replicas: int = 3, hold_s: float = 1.0) -> None:
    world = World(0, nodes=nodes, delay_s=0.002, harm=0.0, failed_after_s=300.0, storm_s=120.0)

    async def staged() -> None:
        flapping.HOLD_S = hold_s  # The world restores it.
        await world.operator.configure(groups=len(GROUPS), replicas=replicas)
        await world.until(lambda: not any(peace.wrongs(world)), 0.2)
        world.links.keep_up()
        await plot(world)
        heal(world)

    world.run(staged)


def heal(world: World) -> None:
    world.links.heal(list(world.links.cut))


def leaders(world: World) -> list[str]:
    return [world.leader(group).me for group in GROUPS]


def terms(world: World) -> list[int]:
    return [max(replica.term for replica in world.replicas(group).values()) for group in GROUPS]


def reported_cuts(world: World) -> set[Link]:
    return {(node, peer) for node, at in world.processes.items() for peer in at.components.leadership.link_monitor.cut}


async def write_and_read(world: World, key: str, at: Process, deadline: float) -> None:
    assert at.home.leader is not None, "with access tokens, this node would serve no keys"
    request = world.clients.request([world.clients.command(Op.SET, key)], has_id=False)
    request.attempts += 1
    await at.sharding.store.long_write(request.commands, deadline)
    await at.keys.read([key], Level.LINEARIZABLE, deadline=deadline)


def cuts_to_try() -> list[object]:
    """Of five nodes, only every seventh cut is tried unless ``ALL_CUTS`` is set: all of them take a minute."""
    cases = []
    for nodes, replicas in ((3, 3), (5, 3), (5, 5)):
        one_way = [(link,) for link in permutations(NODES[:nodes], 2)]
        both_ways = [(link, link[::-1]) for link in combinations(NODES[:nodes], 2)]
        step = 1 if nodes == 3 or os.environ.get("ALL_CUTS") else 7
        for links in (one_way + both_ways)[::step]:
            name = ",".join(f"{source[:2]}>{target[:2]}" for source, target in links)
            marks = [pytest.mark.slow] if nodes > 3 else []
            cases.append(pytest.param(nodes, replicas, links, id=f"{replicas} of {nodes}: {name}", marks=marks))
    return cases


@pytest.mark.parametrize(("nodes", "replicas", "links"), cuts_to_try())
def test_every_node_serves_every_group_despite_a_cut_link(nodes: int, replicas: int, links: tuple[Link, ...]) -> None:
    async def plot(world: World) -> None:
        world.links.sever(links)
        await asyncio.sleep(RECOVERY_S)
        before = terms(world)
        for group in GROUPS:
            key = min(key for key in world.truth.groups[group].keys if key.startswith("k/"))
            for node in world.founders:
                await world.call(node, partial(write_and_read, world, key), 1.0)
        await asyncio.sleep(4.0)
        assert terms(world) == before
        assert reported_cuts(world) == {links[0], links[0][::-1]}
        assert world.truth.table.settled_for

    run(plot, nodes, replicas)


def test_nodes_on_a_flapping_link_do_not_become_leaders_again_until_the_link_is_stable() -> None:
    async def plot(world: World) -> None:
        one, other, third = leaders(world)
        for _ in range(3):
            world.links.sever([(one, other), (other, one)])
            await asyncio.sleep(RECOVERY_S)
            heal(world)
            await asyncio.sleep(HOLD_S / 2)
            assert set(leaders(world)) == {third}
            assert reported_cuts(world) == set()

    run(plot, hold_s=HOLD_S)


def test_a_node_regains_leadership_at_once_after_one_restart_but_not_after_a_second() -> None:
    async def plot(world: World) -> None:
        node = world.leader(2).me
        for is_first in (True, False):
            world.clock.after(0, partial(world.kill, node))
            world.clock.after(3.0, partial(world.start, node))
            await asyncio.sleep(3.0 + HOLD_S / 2)
            assert (node in leaders(world)) == is_first

    run(plot, hold_s=HOLD_S)


def test_an_isolated_node_is_not_reported_as_a_cut_link() -> None:
    async def plot(world: World) -> None:
        node = world.leader(2).me
        world.links.sever([link for link in permutations(world.founders, 2) if node in link])
        world.clock.after(RECOVERY_S, partial(heal, world))
        for _ in range(60):
            await asyncio.sleep(0.25)
            assert reported_cuts(world) == set()

    run(plot)


def test_a_node_whose_outgoing_links_all_fail_reports_a_cut_link() -> None:
    async def plot(world: World) -> None:
        node = world.leader(2).me
        world.links.sever([(node, other) for other in world.founders if other != node])
        await asyncio.sleep(RECOVERY_S)
        assert (node, world.leader(HOME).me) in reported_cuts(world)

    run(plot)


def test_each_node_reports_the_groups_that_a_cut_link_keeps_it_from_serving() -> None:
    async def plot(world: World) -> None:
        _, second, third = leaders(world)
        world.links.sever([(second, third)])
        await asyncio.sleep(RECOVERY_S)
        unserved = {
            node: at.components.leadership.link_monitor.groups_behind_cuts() for node, at in world.processes.items()
        }
        assert unserved == {world.leader(HOME).me: [], second: [3], third: [2]}

    run(plot, replicas=1)
