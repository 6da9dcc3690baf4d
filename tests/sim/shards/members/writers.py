"""Writes that only load the links of a world."""

import asyncio
from contextlib import suppress

from dkv.errors import DkvError
from dkv.kv.commands import Command, Op
from dkv.slots import HOME


async def write(world, size_bytes, timeout_s=5, group=HOME):
    """Return whether an entry of this size was committed. It changes no key, so no model needs to know."""
    command = Command(Op.CLOCK, value="v" * size_bytes)
    with suppress(DkvError):
        if (leader := world.leader(group)) is not None:
            store = leader.sharding.routing.local[group].store
            await world.call(leader.me, lambda _, deadline: store.write([command], deadline=deadline), timeout_s)
            return True
    return False


def load(world, writers, size_bytes, timeout_s=5, group=HOME, pause_s=1):
    """Start writers that run until the world ends. The returned list gets the time of each success."""
    done = []

    async def keep_writing():
        while True:
            if await write(world, size_bytes, timeout_s, group):
                done.append(world.clock.time)
            await asyncio.sleep(pause_s)

    for _ in range(writers):
        world.spawn(keep_writing())
    return done
