"""Replacing hosts, with and without ``--cluster-size``. A surplus member is removed after 10 s in these worlds."""

import asyncio

import pytest

from dkv.directory import name_in
from dkv.errors import Timeout
from dkv.raft.status import Role
from dkv.slots import HOME
from tests.sim.shards.members.replacement import is_ready, replace_all_hosts, stall_leader, wait_ready
from tests.sim.shards.members.steps import N1, N2, N3, N4, add, kill, links_between, serves_with, world_of, write
from tests.sim.shards.process import NODES
from tests.sim.shards.storage import DiskFault

pytestmark = [pytest.mark.plain, pytest.mark.slow]


@pytest.mark.parametrize("groups", [1, 3])
@pytest.mark.parametrize("starts_first", [True, False], ids=["start first", "stop first"])
@pytest.mark.parametrize("is_graceful", [True, False], ids=["SIGTERM", "SIGKILL"])
def test_a_rolling_replacement_keeps_the_majority(groups, starts_first, is_graceful):
    world = world_of(3, groups, cluster_size=3)

    async def plot():
        await replace_all_hosts(world, starts_first=starts_first, is_graceful=is_graceful)
        await world.within(30, lambda: world.voters == set(world.present()), "an old host keeps its vote")

    world.run(plot)


def is_member(world, node):
    return world.leader(HOME).components.directory.row(node) is not None


def test_the_cluster_keeps_serving_if_a_replacement_node_is_killed_right_after_it_is_ready():
    world = world_of(3, cluster_size=3)

    async def plot():
        await kill(world, N3)
        await wait_ready(world, world.add(), 5)
        assert world.voters == {N1, N2, N4}
        assert is_member(world, N3)
        await kill(world, N4)
        await serves_with(world, [N1, N2])
        await asyncio.sleep(20)
        assert is_member(world, N3), "nothing has replaced it now"
        assert world.voters == {N1, N2, N4}
        await world.majority.heal([N4])
        await world.within(3, lambda: not is_member(world, N3), "n3 stays a member")

    world.run(plot)


def test_a_demoted_node_that_reconnects_becomes_a_learner_and_then_a_voter_again():
    world = world_of(3, cluster_size=3)

    async def plot():
        world.links.sever(links_between(N3, NODES))
        await add(world)
        await world.within(5, lambda: N3 not in world.voters, "n3 keeps its vote")
        world.processes[N1].components.membership.promote = lambda identity, deadline: asyncio.sleep(0.5)
        await world.majority.heal(world.present())
        returned = world.processes[N3]
        await world.within(3, lambda: N3 not in returned.home.voters, "n3 does not learn of its demotion")
        await asyncio.sleep(1)
        assert returned.home.role() is Role.LEARNER
        del world.processes[N1].components.membership.promote
        await wait_ready(world, N3, 3)
        await asyncio.sleep(15)
        assert world.voters == {N1, N2, N3, N4}

    world.run(plot)


@pytest.mark.parametrize("changes_leader", [False, True])
def test_a_demoted_node_becomes_a_voter_again_even_if_gossip_is_partitioned(changes_leader):
    world = world_of(4, cluster_size=3)

    async def plot():
        await kill(world, N4)
        await world.within(5, lambda: N4 not in world.voters, "n4 keeps its vote")
        world.gossip.with_other_key.add(N4)
        if changes_leader:
            await world.commands.transfer(N2)
        await world.majority.heal([N4])
        await wait_ready(world, N4, 5)
        await asyncio.sleep(15)
        assert world.voters == {N1, N2, N3, N4}

    world.run(plot)


@pytest.mark.parametrize("command", ["leave", "remove"])
def test_a_new_leader_does_not_promote_a_removed_node_while_gossip_is_partitioned(command):
    world = world_of(4, cluster_size=3)

    async def plot():
        world.gossip.with_other_key.add(N4)
        world.exit = lambda process: None  # The process stays, and answers whoever dials it.
        await getattr(world.commands, command)(N4)
        await world.commands.transfer(N2)
        for _ in range(100):
            await asyncio.sleep(0.1)
            assert N4 not in world.voters
        assert not is_member(world, N4)

    world.run(plot)


def test_a_leaving_node_is_not_promoted_again_if_the_leader_dies_halfway_through_the_removal():
    world = world_of(4, cluster_size=3)

    async def plot():
        world.gossip.with_other_key.add(N4)
        host = world.processes[N1].host
        remove_voter = host.remove_voter

        async def remove_voter_and_hang(group, node, deadline):
            await remove_voter(group, node, deadline)
            await asyncio.Event().wait()

        host.remove_voter = remove_voter_and_hang
        leaving = asyncio.ensure_future(world.commands.leave(N4, 30))
        await world.within(5, lambda: N4 not in world.voters, "n4 keeps its vote")
        await asyncio.sleep(0.1)
        await kill(world, N1)
        for _ in range(100):
            await asyncio.sleep(0.1)
            assert N4 not in world.voters
        await leaving
        assert not is_member(world, N4)

    world.run(plot)


def test_a_sharded_cluster_does_not_demote_a_dead_node_when_a_replacement_joins():
    world = world_of(3, 3, cluster_size=3)

    async def plot():
        await kill(world, N3)
        await add(world)
        await asyncio.sleep(4)
        assert N3 in world.voters

    world.run(plot)


@pytest.mark.parametrize("fault", ["pause", "disk"])
@pytest.mark.parametrize("groups", [1, 3])
def test_a_replacement_node_stays_unready_while_the_leader_stalls(groups, fault):
    world = world_of(3, groups, cluster_size=3)

    async def plot():
        world.processes[N3].storage.fault = DiskFault.HUNG
        await write(world)
        await asyncio.sleep(2)
        await add(world)
        await stall_leader(world, 6, fault)
        await serves_with(world, [N1, N2, N4])
        assert not await is_ready(world, N4)

    world.run(plot)


def test_only_a_newly_joined_replacement_is_unready_while_an_old_voter_is_stalled():
    world = world_of(3, cluster_size=3)

    async def plot():
        await wait_ready(world, N2)
        world.processes[N3].storage.fault = DiskFault.HUNG  # It stays alive in gossip, and so keeps its vote.
        await write(world)
        await asyncio.sleep(2)
        await add(world)
        await kill(world, N2)
        await world.majority.heal([N2])
        await wait_ready(world, N2, 4)
        assert await is_ready(world, N1)
        assert not await is_ready(world, N4)
        await world.majority.heal([N3])
        await wait_ready(world, N4, 3)
        await kill(world, N3)
        await asyncio.sleep(4)
        assert await is_ready(world, N4)

    world.run(plot)


@pytest.mark.parametrize(("nodes", "cluster_size", "dead"), [(1, 3, None), (3, None, N3), (3, 5, N3)])
def test_a_new_node_is_ready_without_delay_if_no_voter_will_be_removed(nodes, cluster_size, dead):
    world = world_of(nodes, cluster_size=cluster_size)

    async def plot():
        if dead:
            await kill(world, dead)
        await wait_ready(world, world.add(), 5)

    world.run(plot)


def test_a_replacement_node_eventually_becomes_ready_if_the_removal_makes_no_progress():
    world = world_of(3, cluster_size=3)

    async def plot():
        world.processes[N3].storage.fault = DiskFault.HUNG
        await add(world)
        await asyncio.sleep(20)
        assert not await is_ready(world, N4)
        await wait_ready(world, N4, 40)
        assert N3 in world.voters

    world.run(plot)


def test_a_change_of_leader_does_not_delay_the_removal_of_a_surplus_member():
    world = world_of(3, cluster_size=3)

    async def plot():
        world.destroy(N3)
        await asyncio.sleep(4)
        await add(world)
        for leader in (N4, N2):
            await asyncio.sleep(2)
            await world.commands.transfer(leader)
        assert is_member(world, N3)
        await world.within(5, lambda: not is_member(world, N3), "n3 stays a member")

    world.run(plot)


def test_a_new_leader_does_not_remove_a_member_that_was_briefly_down_twice():
    world = world_of(4, cluster_size=3)

    async def plot():
        await kill(world, N3)
        await asyncio.sleep(8)
        await world.majority.heal([N3])
        await asyncio.sleep(0.2)
        await kill(world, N3)
        await world.commands.transfer(N2)
        await asyncio.sleep(8)
        assert is_member(world, N3)

    world.run(plot)


@pytest.mark.parametrize(("lost", "removed"), [(N2, N3), (N3, N2)])
def test_a_host_that_is_lost_during_a_removal_can_be_replaced(lost, removed):
    world = world_of(3, 3)

    async def plot():
        world.processes[lost].loop.is_paused = True
        await asyncio.sleep(1.1)
        with pytest.raises(Timeout):
            await world.call(N1, lambda at, deadline: at.sharding.balancer.evacuate(removed, deadline), 3)
        assert any(placement.removing for placement in world.truth.table.groups.values())
        world.destroy(lost)
        await asyncio.sleep(15)
        version = world.truth.table.version
        await asyncio.sleep(3)
        assert world.truth.table.version == version
        await wait_ready(world, world.add(name_in(lost)), 20)
        assert lost not in world.truth.groups[HOME].voters
        await serves_with(world, world.present())

    world.run(plot)
