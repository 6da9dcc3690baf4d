"""An auto-scaling group that replaces every host, and waits for nothing but each new node's ``/readyz``."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from dkv.errors import DkvError
from dkv.raft.contracts import NodeId
from dkv.slots import HOME
from tests.sim.shards.storage import DiskFault
from tests.sim.truth import Violation

if TYPE_CHECKING:
    from tests.sim.shards.members.world import MembersWorld

READY_S_MAX = 120.0
"""Twice the default time after which a replaced voter is removed."""


async def replace_all_hosts(world: MembersWorld, *, starts_first: bool, is_graceful: bool) -> None:
    size = world.profile.cluster_size
    old = world.present()
    world.note("rolling replacements", "start first" if starts_first else "stop first")
    for node in world.rng.sample(old, len(old)):
        if starts_first:
            await _add_and_wait(world)
        await _stop(world, node, is_graceful)
        if not starts_first:
            await _add_and_wait(world)
        if len(world.voters) < size:
            raise Violation(f"fewer than {size} voters are left: {sorted(world.voters)}")
    await world.majority.heal(world.present())
    await world.check_recovery("after a rolling replacement")


async def _add_and_wait(world: MembersWorld) -> None:
    """The leader often stalls meanwhile, and the newcomer then gets no report from it."""
    node = world.add()
    if world.rng.random() < 0.5:
        await asyncio.sleep(world.rng.uniform(0, 3))
        await stall_leader(world, world.rng.uniform(0.5, 5), world.rng.choice(("pause", "disk")))
    await wait_ready(world, node)


async def stall_leader(world: MembersWorld, duration_s: float, fault: str) -> None:
    """``fault`` is "pause" or "disk"."""
    leader = world.leader(HOME)
    if leader is None:
        return
    world.note("leaders stalled during a replacement", leader.me, fault)
    if fault == "pause":
        leader.loop.is_paused = True
    else:
        leader.storage.fault = DiskFault.HUNG
    await asyncio.sleep(duration_s)
    await world.majority.heal([leader.me])


async def is_ready(world: MembersWorld, node: NodeId) -> bool:
    try:
        await world.call(node, lambda at, deadline: at.serve("GET", "/readyz", None, deadline), 1.0)
    except DkvError:
        return False
    return True


async def wait_ready(world: MembersWorld, node: NodeId, limit_s: float = READY_S_MAX) -> None:
    end = world.clock.time + limit_s
    while not await is_ready(world, node):
        if world.clock.time > end:
            raise Violation(f"{node} is not ready after {limit_s:g} s")
        await asyncio.sleep(0.2)


async def _stop(world: MembersWorld, node: NodeId, is_graceful: bool) -> None:
    if is_graceful:
        with suppress(DkvError):
            await world.call(node, lambda at, deadline: at.begin_stop(), 2.0)
    world.destroy(node)
    if not world.majority.is_among(world.present()):
        raise Violation(f"a rolling replacement costs the majority when {node} stops")
