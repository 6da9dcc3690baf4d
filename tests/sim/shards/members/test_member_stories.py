"""Directed tests of joins and leaves under lasting faults, with one group and with several."""

import asyncio

import pytest

from dkv.directory import name_in
from dkv.errors import DkvError, MembershipRefused, NotLeader
from dkv.placement.orders import MoveOrder
from dkv.slots import HOME
from tests.sim.shards.members.steps import (
    N1,
    N2,
    N3,
    N4,
    N5,
    N6,
    add,
    kill,
    links_between,
    serves_with,
    world_of,
    write,
)
from tests.sim.shards.process import NODES
from tests.sim.shards.storage import DiskFault

pytestmark = [pytest.mark.plain, pytest.mark.slow]
both_layouts = pytest.mark.parametrize("groups", [1, 2])


@both_layouts
@pytest.mark.parametrize("fault", ["cut", "pause", "kill"])
def test_a_node_that_missed_a_join_forms_a_majority_with_the_new_member(groups, fault):
    world = world_of(3, groups)

    async def plot():
        await asyncio.sleep(1)
        if fault == "cut":
            world.links.sever(links_between(N3, NODES))
        elif fault == "pause":
            world.processes[N3].loop.is_paused = True
        else:
            await kill(world, N3)
        await asyncio.sleep(5)
        await add(world)
        await world.commands.leave(N2, 20)
        await kill(world, N1)
        await serves_with(world, [N3, N4])

    world.run(plot)


@both_layouts
def test_a_removed_node_that_reconnects_exits_without_causing_an_election(groups):
    world = world_of(4, groups, balance=False)

    async def plot():
        world.links.sever(links_between(N3, NODES))
        await world.commands.remove(N3, 20)
        await asyncio.sleep(12)
        elections = world.counts["elections"]
        world.links.heal(links_between(N3, NODES))
        await world.within(30, lambda: N3 in world.buried, "n3 does not exit")
        assert world.counts["elections"] == elections

    world.run(plot)


def test_a_removed_node_exits_although_all_members_that_it_knows_have_left():
    world = world_of(3)

    async def plot():
        world.links.sever(links_between(N3, NODES))
        await world.commands.remove(N3, 20)
        await add(world)
        await world.commands.leave(N2, 20)
        await world.commands.leave(N1, 20)
        await asyncio.sleep(12)
        world.links.heal(links_between(N3, NODES))
        await world.within(40, lambda: N3 in world.buried, "n3 does not exit")

    world.run(plot)


def test_removing_the_leader_is_refused_if_the_remaining_majority_needs_a_stalled_voter():
    world = world_of(3)

    async def plot():
        world.processes[N3].storage.fault = DiskFault.FULL
        await write(world)
        await asyncio.sleep(5)
        with pytest.raises(MembershipRefused, match=r"only 1 are \(n2\)"):
            await world.commands.retire_leader()
        await serves_with(world, [N1, N2])

    world.run(plot)


def test_a_removal_right_after_an_election_waits_for_a_high_latency_voter():
    world = world_of(3)

    async def plot():
        world.links.added_delays_s[N3, N2] = 0.4
        await world.commands.transfer(N2)
        await world.commands.remove(N1)
        assert world.voters == {N2, N3}

    world.run(plot)


def test_a_voter_does_not_exit_when_a_lagging_follower_does_not_list_it_as_a_member():
    world = world_of(5, on_cut_link="stay")

    async def plot():
        for tenths in range(1, 150):  # The delay grows slowly, so that n2 keeps hearing its leader.
            world.links.added_delays_s[N1, N2] = tenths / 5
            await asyncio.sleep(0.1)
        await add(world)
        world.links.sever(links_between(N6, [N1]))
        await asyncio.sleep(22)
        lagging = world.processes[N2]
        assert (lagging.home.leader, lagging.components.directory.row(N6)) == (N1, None)
        assert N6 in world.processes

    world.run(plot)


def test_a_node_remains_a_voter_if_the_leader_restarts_halfway_through_removing_it():
    world = world_of(2)

    async def plot():
        async def take_only_the_vote(at, deadline):
            async with at.components.membership._one_change(deadline):
                await at.host.remove_voter(HOME, N2, deadline)
                await asyncio.sleep(0.5)

        await world.call(N1, take_only_the_vote, 2)
        await kill(world, N1)
        await serves_with(world, [N1, N2])
        assert world.voters == {N1, N2} == set(world.processes)

    world.run(plot)


@pytest.mark.parametrize("fate", ["dies", "stalls", "is removed"])
def test_a_joining_node_is_not_blocked_by_another_joiner_that_stalls_or_is_removed(fate):
    world = world_of(1)

    async def plot():
        world.links.added_delays_s[N1, N2] = 1.0
        world.add()
        await world.until(lambda: world.leader(HOME).home.voter_changes.node == N2)
        if fate == "dies":
            await kill(world, N2)
        elif fate == "stalls":
            world.processes[N2].storage.fault = DiskFault.HUNG
        else:
            await world.commands.remove(N2)
        await add(world, 2)
        await asyncio.sleep(20)
        assert world.voters == {N1, N3}
        assert (N2 in world.buried) == (fate == "is removed")

    world.run(plot)


def test_a_node_that_dies_while_joining_does_not_block_a_group_from_adding_another_replica():
    world = world_of(3, 2, replicas=5)

    async def plot():
        world.add()
        await world.until(lambda: N4 in world.truth.table.groups[2].adding)
        await kill(world, N4)
        await add(world)
        await world.within(15, lambda: N5 in world.truth.groups[2].voters, "n5 gets no replica")

    world.run(plot)


def test_a_high_latency_joiner_becomes_a_voter_during_continuous_writes():
    world = world_of(1, checkpoint_entries=10_000)

    async def plot():
        async def keep_writing():
            while N2 not in world.voters:
                await write(world)

        world.links.added_delays_s[N1, N2] = 0.3
        world.spawn(keep_writing())
        await add(world)
        assert world.counts["entries"] > 100

    world.run(plot)


@pytest.mark.parametrize("groups", [1, 3])
@pytest.mark.parametrize("leavers", [(N4, N6, N5), (N5, N6, N4)])
def test_concurrent_leaves_cause_only_one_election(groups, leavers):
    world = world_of(6, groups)

    async def plot():
        await world.commands.transfer(N5)
        await asyncio.sleep(3)
        terms = {group: max(known.leaders) for group, known in world.truth.groups.items()}
        await asyncio.gather(*(world.commands.leave(node, 30) for node in leavers))
        assert world.voters == {N1, N2, N3}
        assert world.leader(HOME).home.term == terms[HOME] + 1
        for group, known in world.truth.groups.items():
            assert not [node for term, node in known.leaders.items() if term > terms[group] and node in leavers]

    world.run(plot)


def test_if_all_nodes_leave_at_once_the_leader_stays():
    world = world_of(3)

    async def plot():
        ends = await asyncio.gather(*map(world.commands.leave, (N1, N2, N3)), return_exceptions=True)
        assert "n1 is the last voter" in ends[0].message
        assert ends[1:] == [None, None]
        assert world.counts["elections"] == 1

    world.run(plot)


@pytest.mark.parametrize("frozen", [N2, N3])
def test_an_automatic_choice_of_the_next_leader_skips_a_voter_that_has_just_frozen(frozen):
    world = world_of(3)

    async def plot():
        await asyncio.sleep(1)
        world.processes[frozen].loop.is_paused = True
        await world.commands.transfer(None)
        assert world.leader(HOME).me not in (N1, frozen)
        world.processes[frozen].loop.resume()

    world.run(plot)


def start_election_instead_of_transfer(world, group, winner):
    """Let ``winner`` get the next transfer of the group's present leader, as if it had won an election meanwhile."""
    library = world.replicas(group)[world.leader(group).me]._library
    transfer = library.transfer
    library.transfer = lambda target: transfer(winner)


def test_a_leadership_transfer_redirects_the_caller_if_a_third_node_wins_the_election():
    world = world_of(3)

    async def plot():
        start_election_instead_of_transfer(world, HOME, N3)
        with pytest.raises(NotLeader) as refusal:
            await world.commands.transfer(N2)
        assert refusal.value.leader.id == "n3"

    world.run(plot)


@pytest.mark.parametrize("group", [HOME, 2])
def test_a_group_leadership_transfer_is_retried_if_another_node_wins_the_election(group):
    world = world_of(3, 2)

    async def plot():
        await world.operator.configure(balance=False)
        target, winner = sorted(world.voters - {world.leader(group).me})
        start_election_instead_of_transfer(world, group, winner)
        order = MoveOrder(group, leader=name_in(target))
        await world.call(N1, lambda at, deadline: at.operations.place(order, deadline), 5)
        assert world.leader(group).me == target
        assert winner in world.truth.groups[group].leaders.values()

    world.run(plot)


def test_a_transfer_to_a_leaving_node_is_refused():
    world = world_of(4, 2, replicas=5)

    async def plot():
        leaving = world.spawn(world.commands.leave(N2, 10))
        await world.until(lambda: world.leader(HOME).components.membership.is_changing)
        with pytest.raises(DkvError, match="n2 is leaving"):
            await world.commands.transfer(N2)
        await leaving

    world.run(plot)


@both_layouts
def test_lost_hosts_can_be_replaced_one_after_another_if_a_cluster_size_is_configured(groups):
    world = world_of(3, groups, cluster_size=3)

    async def plot():
        for lost in (N3, N1, N2):
            world.destroy(lost)
            await add(world, 10)
            await world.within(20, lambda: len(world.voters) == 3, f"{lost} keeps its vote")
        await serves_with(world, [N4, N5, N6])

    world.run(plot)


@pytest.mark.parametrize(("nodes", "cluster_size", "down_s"), [(4, 3, 8), (3, 3, 30), (4, None, 30)])
def test_a_dead_node_keeps_its_vote_if_it_returns_in_time_or_the_cluster_is_not_oversized(nodes, cluster_size, down_s):
    world = world_of(nodes, cluster_size=cluster_size)

    async def plot():
        await kill(world, N3)
        await asyncio.sleep(down_s)
        await serves_with(world, world.present())
        await asyncio.sleep(12)
        assert N3 in world.voters

    world.run(plot)
