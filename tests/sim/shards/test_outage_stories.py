"""A write across groups is atomic, at whichever step one of its groups loses its majority."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

from dkv.errors import DkvError
from dkv.kv import transactions
from dkv.kv.commands import Op
from dkv.kv.structs import Transaction
from dkv.protocol.levels import Level
from dkv.sharding import reconciler
from tests.sim.shards.model import Request
from tests.sim.shards.rules import Broken
from tests.sim.shards.stories import FIRST, SECOND, story
from tests.sim.shards.world import World
from tests.zoo.unlucky_moments import UNLUCKY_MOMENTS

pytestmark = pytest.mark.plain

STEPS_MAX = 12
DOWN_S = 6.0
"""Simulated time, in which the other group tries several times to settle the write."""


def outcome_of_failure(group: int, steps: int, *, with_coordinator: bool, is_batch: bool) -> bool | None:
    """Fail the group's only node after so many steps of a write, and start it when the others have given up on it.

    Its machine dies, so the others notice nothing but silence, and what they send meanwhile is lost.
    Return whether the write has taken effect, or None if it has fewer steps.
    """
    outcomes = []

    @story
    async def fail(world: World, node: str) -> None:
        sets = [world.clients.command(Op.SET, key) for key in (FIRST, SECOND)]
        commands = sets if is_batch else [transactions.command_of(Transaction([], sets))]
        victims = [*world.replicas(group), node] if with_coordinator else [*world.replicas(group)]
        due = committed(world) + steps
        sending = world.spawn(send(world, node, world.clients.request(commands, has_id=False)))
        await world.until(lambda: committed(world) >= due or sending.done())
        is_reached = committed(world) >= due
        for victim in victims:
            world.processes[victim].loop.is_paused = True
            world.clock.after(DOWN_S - 0.1, partial(world.kill, victim))
            world.clock.after(DOWN_S, partial(world.start, victim))
        await asyncio.sleep(DOWN_S + 2 * reconciler.ORPHANED_S)
        await world.until(lambda: not world.truth.unfinished(), 0.1)
        rows = await world.clients.read([FIRST, SECOND], Level.LINEARIZABLE)
        first, second = (rows[each.key].value == each.value for each in sets)
        assert first == second, f"half of the write was applied, with a failure after {steps} steps"
        outcomes.append(first if is_reached else None)

    fail()
    return outcomes[0]


def committed(world: World) -> int:
    """Count the entries of the two groups. While nothing else is written, each new one is a step of the write."""
    return sum(len(world.truth.groups[group].entries) for group in (2, 3))


async def send(world: World, node: str, request: Request) -> None:
    world.clients.nodes = [node]
    with suppress(DkvError):
        await world.clients.send(request)


@pytest.mark.parametrize(
    ("group", "with_coordinator", "is_batch"), [(3, False, False), (2, False, True), (3, True, True), (2, True, False)]
)
def test_a_write_is_atomic_at_whichever_step_a_group_fails(group: int, with_coordinator: bool, is_batch: bool) -> None:
    outcomes: list[bool | None] = []
    while None not in outcomes and len(outcomes) < STEPS_MAX:
        outcomes.append(outcome_of_failure(group, len(outcomes), with_coordinator=with_coordinator, is_batch=is_batch))
    assert set(outcomes) == {False, True, None}


def test_a_settlement_without_all_votes_is_found() -> None:
    with UNLUCKY_MOMENTS["settles-without-all-votes"].applied(), pytest.raises(Broken):
        test_a_write_is_atomic_at_whichever_step_a_group_fails(3, False, False)
