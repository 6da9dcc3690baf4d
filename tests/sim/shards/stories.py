"""A story is a directed test in a small simulated cluster with shards."""

from collections.abc import Awaitable, Callable

from dkv.kv import features
from dkv.placement.orders import MoveOrder
from dkv.slots import slot_of
from tests.sim.shards import peace
from tests.sim.shards.world import World

FIRST, SECOND = "k/a0", "k/b0"


def story(plot: Callable[[World, str], Awaitable[None]]) -> Callable[[], None]:
    """Groups 2 and 3 have a node each, and the keys ``FIRST`` and ``SECOND``. The plot is given a third node."""

    def test() -> None:
        world = World(0, nodes=5, delay_s=0.01, orphaned_s=1.0, copy_rows=400, failed_after_s=30.0)
        world.feature_level = features.COUNTS_AND_FOLDERS

        async def staged() -> None:
            await world.operator.configure(groups=3, replicas=1)
            await world.until(lambda: not any(peace.wrongs(world)), 0.2)
            await world.operator.configure(balance=False)
            for group, key in ((2, FIRST), (3, SECOND)):
                await world.operator.move(MoveOrder(group, [slot_of(key)]))
                assert key in world.truth.groups[group].keys
            await world.until(lambda: all(at.sharding.routing.table.move is None for at in world.processes.values()))
            await plot(world, world.founders[-1])

        world.run(staged)

    return test
