"""A busy leader leaves a follower out of its rounds, but not while a request waits there for the next entries."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from dkv.kv.commands import Op
from dkv.placement.orders import MoveOrder
from dkv.protocol.levels import Level
from dkv.raft.follower import RECENT_READ_S
from dkv.raft.options import Options
from dkv.slots import slot_of
from dkv.watch.mirrors import Pull, Pulled
from tests.sim.shards import peace
from tests.sim.shards.process import Process
from tests.sim.shards.world import World

pytestmark = pytest.mark.plain
KEY, OTHER, BUSY = "k/a0", "k/b0", "k/aa0"
GAP_S = 0.005
SOON_S = Options().spare_s / 4


async def write(world: World, *keys: str) -> None:
    request = world.clients.request([world.clients.command(Op.SET, key) for key in keys], has_id=False)
    request.attempts += 1
    await world.call(world.leader(2).me, lambda at, deadline: at.keys.write(request.commands, deadline=deadline), 2.0)


def waited_s(ask: Callable[[World, str], Awaitable[object]]) -> float:
    """The virtual time that ``ask`` takes at a follower of group 2 which has just begun to be left out."""
    world, times = World(0, nodes=3, delay_s=0.0005, harm=0.0, orphaned_s=1.0, checkpoint_entries=10_000), []

    async def keep_busy() -> None:
        while not times:
            await write(world, BUSY)
            await asyncio.sleep(GAP_S)

    def behind() -> list[str]:
        last_index = world.replicas(2)[world.leader(2).me].status().last_index
        return [node for node, each in world.replicas(2).items() if each.status().last_index < last_index - 1]

    async def plot() -> None:
        await world.operator.configure(groups=3, replicas=3)
        await world.until(lambda: not any(peace.wrongs(world)), 0.2)
        await world.operator.configure(balance=False)
        for group, key in ((2, KEY), (2, BUSY), (3, OTHER)):
            await world.operator.move(MoveOrder(group, [slot_of(key)]))
        await asyncio.sleep(2 * RECENT_READ_S)
        writing = world.spawn(keep_busy())
        await asyncio.sleep(10 * GAP_S)
        await world.until(lambda: not behind())
        await world.until(behind)
        began = world.clock.time
        await ask(world, behind()[0])
        times.append(world.clock.time - began)
        await writing

    world.run(plot)
    return times[0]


def test_a_follower_read_of_a_key_locked_by_a_transaction_is_not_delayed_by_a_busy_leader() -> None:
    async def ask(world: World, follower: str) -> None:
        writing = world.spawn(write(world, KEY, OTHER))
        await world.until(lambda: world.truth.groups[2].held, 0.0001)
        await world.call(follower, lambda at, deadline: at.keys.read([KEY], Level.LINEARIZABLE, deadline=deadline), 2.0)
        await writing

    assert waited_s(ask) < SOON_S


def test_waiting_for_a_key_at_a_follower_starts_promptly_even_if_the_leader_is_busy() -> None:
    async def ask(world: World, follower: str) -> None:
        async def poll(at: Process, deadline: float) -> None:
            local = at.sharding.routing.local[2]
            await local.store.read([KEY], Level.LINEARIZABLE, deadline=deadline)
            pull = Pull(2, after=local.replica.machine.revision)
            await at.sharding.routing.rpc.ask(follower, pull, Pulled, deadline)

        await world.call(follower, poll, 2.0)

    assert waited_s(ask) < SOON_S
