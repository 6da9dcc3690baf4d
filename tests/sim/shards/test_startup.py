"""When the start of a sharded node is over, in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from dkv.errors import Timeout
from dkv.kv.commands import Op
from dkv.placement.orders import MoveOrder
from dkv.protocol.levels import Level
from dkv.raft.messages import AppendEntries, SnapshotChunk, decode
from dkv.slots import slot_of
from tests.sim.shards import peace
from tests.sim.shards.process import NODES, Process
from tests.sim.shards.world import World

pytestmark = pytest.mark.plain
KEY = "k/a0"


def play(plot: Callable[[World, str], Awaitable[None]], missed_writes: int = 2) -> None:
    """Three nodes have groups 1 and 2. The plot is given a node that was killed, and has missed writes to group 2."""
    world = World(0, nodes=3, delay_s=0.01, copy_rows=400, failed_after_s=60.0, checkpoint_entries=15, storm_s=30.0)

    async def staged() -> None:
        await world.operator.configure(groups=2, replicas=3)
        await world.until(lambda: not any(peace.wrongs(world)), 0.2)
        await world.operator.configure(balance=False)
        await world.operator.move(MoveOrder(2, [slot_of(KEY)]))
        node = next(each for each in world.founders if each not in (world.leader(1).me, world.leader(2).me))
        world.clock.after(0, lambda: world.kill(node))
        await world.until(lambda: node not in world.processes)
        for _ in range(missed_writes):
            await world.clients.send(world.clients.request([world.clients.command(Op.SET, KEY)], has_id=True))
        await plot(world, node)

    world.run(staged)


async def restarted(world: World, node: str, loses: Callable[[int, bytes], bool]) -> Process:
    """Start the node. Until ``del process.receive`` it loses some frames, by their group and body."""

    def start() -> None:
        world.start(node)
        process = world.processes[node]
        receive = process.receive
        process.receive = lambda sender, frames: receive(sender, [each for each in frames if not loses(*each)])

    world.clock.after(0, start)
    await world.until(lambda: node in world.processes)
    return world.processes[node]


def has_data_of_group_2(group: int, body: bytes) -> bool:
    message = decode(body) if group == 2 else None
    return isinstance(message, SnapshotChunk) or (isinstance(message, AppendEntries) and bool(message.entries))


@pytest.mark.parametrize("missed_writes", [2, 50], ids=["entries", "snapshot"])
def test_startup_is_not_complete_before_each_replica_has_caught_up(missed_writes: int) -> None:
    async def plot(world: World, node: str) -> None:
        committed = world.replicas(2)[world.leader(2).me].applied_index
        process = await restarted(world, node, has_data_of_group_2)
        startup = process.sharding.startup
        await world.until(lambda: startup.check() == ["group 2 is catching up"])
        del process.receive
        await world.until(lambda: not startup.check())
        assert world.replicas(2)[node].applied_index >= committed

    play(plot, missed_writes)


def test_startup_eventually_completes_even_if_one_group_has_no_leader() -> None:
    async def plot(world: World, node: str) -> None:
        lost_groups = {2}
        process = await restarted(world, node, lambda group, body: group in lost_groups)
        startup = process.sharding.startup
        await asyncio.sleep(world.profile.options.election_timeout_max_s)
        assert startup.check() == ["group 2 waits for a leader"]
        await world.until(lambda: not startup.check(), 0.1)
        lost_groups.add(1)
        await world.until(lambda: process.home.leader is None, 0.1)
        assert startup.check() == []
        del process.receive

    play(plot)


def test_an_isolated_node_loads_its_replicas_but_does_not_complete_its_startup() -> None:
    async def plot(world: World, node: str) -> None:
        process = await restarted(world, node, lambda group, body: True)
        sharding = process.sharding
        loaded = []
        sharding.tasks.spawn(sharding.startup.run(lambda: loaded.append(list(sharding.routing.local))))
        await asyncio.sleep(3 * world.profile.options.election_timeout_max_s)
        assert loaded == [[1, 2]]
        assert sharding.startup.check() == ["group 1 waits for a leader", "group 2 waits for a leader"]
        del process.receive

    play(plot)


def test_the_startup_timeout_for_a_groups_leader_excludes_time_in_which_the_node_is_cut_off() -> None:
    async def plot(world: World, node: str) -> None:
        lost_groups = {1, 2}
        process = await restarted(world, node, lambda group, body: group in lost_groups)
        startup = process.sharding.startup
        process.sharding.tasks.spawn(startup.run(lambda: None))
        await asyncio.sleep(3 * world.profile.options.election_timeout_max_s)
        lost_groups.remove(1)  # The links to the two leaders do not return at the same instant.
        await world.until(lambda: process.home.freshness.has_caught_up)
        assert startup.check() == ["group 2 waits for a leader"]
        del process.receive
        await world.until(lambda: not startup.check())

    play(plot)


@pytest.mark.parametrize("missed_writes", [2, 50], ids=["entries", "snapshot"])
def test_a_restarted_replica_serves_reads_with_a_freshness_bound_only_after_catching_up(missed_writes: int) -> None:
    async def read(process: Process, deadline: float) -> str:
        try:
            await process.sharding.store.read([KEY], Level.NONE, deadline=deadline, freshness_s=1.0)
        except Timeout as error:
            return error.message
        return "answered"

    async def plot(world: World, node: str) -> None:
        process = await restarted(world, node, has_data_of_group_2)
        await world.until(lambda: process.sharding.startup.check() == ["group 2 is catching up"])
        assert "may be older" in await world.call(node, read, 5.0)
        del process.receive
        await world.until(lambda: not process.sharding.startup.check())
        await asyncio.sleep(0.5)
        assert await world.call(node, read, 5.0) == "answered"

    play(plot, missed_writes)


@pytest.mark.parametrize(("replicas", "is_needed"), [(5, True), (3, False)])
def test_a_new_member_finishes_startup_only_after_it_is_a_voter_in_the_groups_that_need_it(
    replicas: int, is_needed: bool
) -> None:
    world = World(0, nodes=3, delay_s=0.01, copy_rows=400, failed_after_s=60.0, storm_s=30.0)
    node = NODES[3]

    async def plot() -> None:
        await world.operator.configure(groups=2, replicas=replicas)
        await world.until(lambda: not any(peace.wrongs(world)), 0.2)
        world.spawn(world.operator.join())
        await world.until(lambda: node in world.processes and not world.processes[node].sharding.startup.check())
        assert node in world.processes[node].home.voters
        assert (node in world.replicas(2)[world.leader(2).me].voters) == is_needed

    world.run(plot)
