"""Takes one fault through its life on the fake system: drawn, injected, probed and healed."""

import asyncio
import random
from functools import partial

from dkv_harness.faults.catalog import KINDS
from dkv_harness.faults.fault import ClusterShape, Draft, Fault, Injection
from dkv_harness.faults.world import World, resolve

from tests.harness.fake_system import FakeSystem


def as_fault(kind: str, draft: Draft) -> Fault:
    return Fault(
        number=1,
        kind=kind,
        start_s=0.0,
        duration_s=draft.duration_s,
        targets=tuple(draft.targets),
        parameters=dict(draft.parameters),
    )


async def look(world: World) -> None:
    at_s = world.clock()
    world.survey, world.surveyed_s = await world.system.survey(), at_s


async def watch(world: World) -> None:
    while True:
        await look(world)
        await asyncio.sleep(0.2)


async def write(system: FakeSystem) -> None:
    """So that points are met."""
    while True:
        if system.leader is not None:
            system.commit("k", "v")
        await asyncio.sleep(0.02)


async def life(
    kind: str, seed: int, system: FakeSystem, pressed: list[tuple[str, int]] | None = None, turn: int | None = None
) -> tuple[Fault, Injection, bool | None, list[str]]:
    """The fault from draw to heal; what stood between."""
    rng = random.Random(seed)
    await system.start()
    world = system.target().world(asyncio.get_running_loop().time)

    async def press(node: str, writes: int, size_bytes: int) -> None:
        (pressed if pressed is not None else []).append((node, writes))

    world.press, world.poll = press, partial(look, world)
    background = [asyncio.ensure_future(watch(world)), asyncio.ensure_future(write(system))]
    await asyncio.sleep(0.5)
    draft = KINDS[kind].draw(rng, ClusterShape(len(system.nodes)))
    fault = as_fault(kind, draft if turn is None else KINDS[kind].vary(draft, turn))
    nodes = resolve(fault.targets, world.survey, (), rng)
    injection = await KINDS[kind].inject(world, fault, nodes, rng)
    await asyncio.sleep(fault.duration_s)
    fired = await KINDS[kind].probe(world, fault, injection)
    during = [node.process for node in system.members.values()]
    await KINDS[kind].heal(world, fault, injection)
    await asyncio.sleep(3.0)
    for task in background:
        task.cancel()
    await asyncio.gather(*background, return_exceptions=True)
    return fault, injection, fired, during
