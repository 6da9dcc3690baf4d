"""Leaders on links that are too slow for their load, and on links that keep failing."""

import asyncio

import pytest

from dkv.errors import Timeout
from dkv.placement import flapping
from dkv.slots import HOME
from tests.sim.shards.members.slow_links import SlowLinksWorld
from tests.sim.shards.members.steps import N1, N2, N3, kill, links_between, world_of
from tests.sim.shards.members.writers import load, write

pytestmark = [pytest.mark.plain, pytest.mark.slow]


def slow_world(groups=1, **more):
    return world_of(3, groups, new_world=SlowLinksWorld, checkpoint_entries=100_000, **more)


def resignations(world):
    pauses = world.links.pauses
    return {node: max(pauses[link] for link in pauses if link[0] == node) for node, _ in pauses}


@pytest.mark.parametrize("groups", [1, 3])
def test_a_leader_with_limited_bandwidth_is_replaced_again_if_it_regains_the_leadership(groups):
    world = slow_world(groups)

    async def plot():
        flapping.HOLD_S = 30.0  # The world restores it.
        slow = world.leader(HOME).me
        world.links.bytes_per_s[slow] = 10_000
        done = load(world, 8, 10_000)
        await asyncio.sleep(10)
        assert world.leader(HOME).me != slow
        done.clear()
        await asyncio.sleep(10)
        assert len(done) >= 8 * 8
        assert resignations(world) == {slow: 1}
        assert world.processes[slow].components.leadership.slow_leader.is_avoided()
        await world.commands.transfer(slow)
        await asyncio.sleep(10)
        assert world.leader(HOME).me != slow

    world.run(plot)


@pytest.mark.parametrize("timeout_s", [5, 15])
def test_each_node_resigns_once_at_most_if_all_links_are_overloaded(timeout_s):
    world = slow_world()

    async def plot():
        world.links.bytes_per_s = dict.fromkeys(world.voters, 10_000)
        load(world, 8, 30_000, timeout_s)
        await asyncio.sleep(150)
        assert set(resignations(world).values()) == {1}

    world.run(plot)


def test_a_leader_with_limited_bandwidth_is_replaced_even_after_all_links_were_overloaded():
    world = slow_world()

    async def plot():
        world.links.bytes_per_s = dict.fromkeys(world.voters, 10_000)
        load(world, 8, 10_000)
        await asyncio.sleep(40)
        world.links.bytes_per_s = dict.fromkeys(world.voters, 1e9)
        await asyncio.sleep(10)
        slow = world.leader(HOME).me
        assert slow in resignations(world)
        world.links.bytes_per_s[slow] = 10_000
        await asyncio.sleep(10)
        assert world.leader(HOME).me != slow

    world.run(plot)


@pytest.mark.parametrize("are_all_slow", [False, True])
def test_a_leader_with_slow_writes_resigns_only_if_another_leaders_link_is_faster(are_all_slow):
    world = slow_world(groups=3)

    async def plot():
        slow = world.leader(HOME).me
        world.links.bytes_per_s = dict.fromkeys(world.voters if are_all_slow else [slow], 200_000)
        load(world, 8, 50_000, pause_s=0)
        load(world, 4, 50_000, group=2, pause_s=0.25)
        await asyncio.sleep(12)
        assert resignations(world) == ({} if are_all_slow else {slow: 1})

    world.run(plot)


def test_high_latency_leaders_do_not_resign_just_because_another_leader_is_busier():
    world = slow_world(groups=3)

    async def plot():
        load(world, 8, 20_000, group=2, pause_s=0)
        done = [load(world, 4, 10, group=group, pause_s=0.01) for group in (HOME, 3)]
        links = [link for node in world.voters for link in links_between(node, world.voters)]
        for trip_s, duration_s in ((0.3, 1), (0.64, 13)):  # A sudden rise would cause elections.
            world.links.added_delays_s = dict.fromkeys(links, trip_s / 2)
            await asyncio.sleep(duration_s)
        assert not resignations(world)
        assert all(times[-1] > world.clock.time - 2 for times in done)

    world.run(plot)


@pytest.mark.parametrize("reason", ["the setting", "a follower is down"])
def test_a_bandwidth_limited_leader_stays_if_configured_to_stay_or_if_a_follower_is_down(reason):
    world = slow_world(on_slow_leader="stay" if reason == "the setting" else "transfer")

    async def plot():
        if reason == "a follower is down":
            await kill(world, N3)
        world.links.bytes_per_s[N1] = 10_000
        done = load(world, 8, 10_000)
        await asyncio.sleep(20)
        assert len(done) < 8
        assert world.counts["elections"] == 1

    world.run(plot)


@pytest.mark.parametrize(
    ("timeout_s", "writers"), [(5, 0), (5, 4), (60, 4)], ids=["lone", "beside others", "an import"]
)
def test_a_write_that_takes_longer_than_the_usual_timeout_causes_no_resignation(timeout_s, writers):
    """It takes 10 s. After 20 s, the heartbeats queued behind it may hold up the next writes for too long."""
    world = slow_world()

    async def plot():
        world.links.bytes_per_s[N1] = 10_000
        load(world, writers, 10)
        assert await write(world, 100_000, timeout_s) == (timeout_s > 10)
        await asyncio.sleep(20)
        assert await write(world, 10)
        assert not resignations(world)

    world.run(plot)


def test_a_leadership_transfer_by_an_operator_waits_for_writes_queued_on_a_slow_link():
    world = slow_world()

    async def plot():
        world.links.bytes_per_s[N1] = 20_000
        load(world, 8, 10_000)
        await asyncio.sleep(0.5)
        with pytest.raises(Timeout):
            await world.call(N1, lambda at, deadline: at.host.transfer(HOME, N2, deadline), 30)
        await world.call(N1, lambda at, deadline: at.operations.transfer("n2", deadline), 30)
        assert world.leader(HOME).me == N2
        assert not resignations(world)

    world.run(plot)


def test_a_leadership_transfer_to_a_dead_node_fails_without_waiting_for_queued_writes():
    world = slow_world()

    async def plot():
        await kill(world, N3)
        world.links.bytes_per_s[N1] = 20_000
        load(world, 8, 10_000)
        await asyncio.sleep(2)
        began = world.clock.time
        with pytest.raises(Timeout):
            await world.call(N1, lambda at, deadline: at.operations.transfer("n3", deadline), 30)
        assert world.clock.time - began < 1.5

    world.run(plot)


def test_a_leader_with_a_slow_disk_hands_over_even_to_a_node_whose_link_was_recently_cut():
    world = slow_world()

    async def plot():
        flapping.HOLD_S = 30.0  # The world restores it.
        world.links.sever(links_between(N2, [N3]))
        await world.within(
            20, lambda: world.processes[N2].components.leadership.link_monitor.cut, "the cut is not noticed"
        )
        world.links.heal(links_between(N2, [N3]))
        world.processes[N1].host.flush_times.recent_s = lambda now: [0.3]
        await world.within(8, lambda: not world.processes[N1].home.is_leader, "the slow node stays")

    world.run(plot)


def test_a_distant_leader_keeps_the_leadership_while_the_link_between_the_other_nodes_flaps():
    world = slow_world()
    flapping_links = links_between(N1, [N2])

    async def plot():
        flapping.HOLD_S = 30.0  # The world restores it.
        world.links.added_delays_s |= dict.fromkeys(links_between(N3, [N1, N2]), 0.03)
        for _ in range(3):
            world.links.sever(flapping_links)
            await asyncio.sleep(10)
            world.links.heal(flapping_links)
            await asyncio.sleep(10)
            assert world.leader(HOME).me == N3
        await world.within(130, lambda: not world.processes[N3].home.is_leader, "the distant node leads for ever")

    world.run(plot)
