"""What random worlds meet too rarely, or cannot judge since it only costs time. All invariants are checked here too."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest

from dkv.errors import DkvError, SlotMoved
from dkv.kv import pages, transactions
from dkv.kv.commands import Command, Op
from dkv.kv.expiries import SLOT_MS
from dkv.kv.rows import Rows
from dkv.kv.sharded.entries import Part
from dkv.kv.structs import Compare, CompareTarget, Relation, Transaction
from dkv.placement.orders import MoveOrder
from dkv.protocol.levels import Level
from dkv.sharding import reconciler
from dkv.sharding.routing import ATTEMPT_S
from dkv.sharding.snapshot_reads import Freshness, ReadKeys, Span, StateVersion
from dkv.slots import slot_of
from dkv.store import long_counts
from dkv.store.contract import Scan
from tests.sim.shards.process import Process
from tests.sim.shards.stories import FIRST, SECOND, story
from tests.sim.shards.world import World

pytestmark = pytest.mark.plain
HOLD = dict.fromkeys((2, 3), Part(held_prefix="k/"))


@story
async def test_concurrent_retries_of_a_transaction_across_groups_get_the_same_answer(world: World, node: str) -> None:
    guard = Compare(FIRST, CompareTarget.REVISION, Relation.NOT_EQUAL, 0)
    command = transactions.command_of(Transaction([guard], [world.clients.command(Op.SET, SECOND)]))
    request = world.clients.request([command], has_id=True)

    async def hold(at: Process, deadline: float) -> None:
        async with at.sharding.coordinator.read_lock({3: HOLD[3]}, deadline):
            await asyncio.sleep(0.4)

    world.spawn(world.call(node, hold, 1))
    await world.until(lambda: world.truth.groups[3].held)
    one, other = await asyncio.gather(world.clients.send(request), world.clients.send(request))
    assert one == other


@story
async def test_a_read_lock_is_released_although_its_coordinator_and_another_group_are_paused(
    world: World, node: str
) -> None:
    async def hold(at: Process, deadline: float) -> None:
        async with at.sharding.coordinator.read_lock(HOLD, deadline):
            await asyncio.sleep(1)

    world.spawn(world.call(node, hold, 1))
    await world.until(lambda: world.truth.groups[3].held)
    away = (world.processes[node].loop, world.leader(3).loop)
    for loop in away:
        loop.is_paused = True
    await asyncio.sleep(2.5 * reconciler.ORPHANED_S)
    assert not world.truth.groups[2].held
    for loop in away:
        loop.resume()


@story
async def test_a_slow_coordinator_keeps_its_read_lock_up_to_a_time_limit(world: World, node: str) -> None:
    reconciler.ORPHANED_S_MAX = 4.0  # The world puts it back.

    async def hold(at: Process, deadline: float) -> None:
        async with at.sharding.coordinator.read_lock(HOLD, deadline) as txn:
            await asyncio.sleep(3)
            assert world.truth.unfinished() == [txn, txn]
            await asyncio.sleep(3)
            assert not world.truth.unfinished()

    await world.call(node, hold, 1)


@story
async def test_a_read_lock_that_is_only_partly_acquired_frees_its_keys_at_once(world: World, node: str) -> None:
    async def hold(at: Process, deadline: float) -> None:
        async with at.sharding.coordinator.read_lock(HOLD, deadline):
            pytest.fail("it was to fail")

    async def hang_up(at: Process, deadline: float) -> None:
        task = asyncio.ensure_future(hold(at, deadline))
        await world.until(world.truth.unfinished)
        task.cancel()

    await world.call(node, hang_up, 1)
    await asyncio.sleep(reconciler.ORPHANED_S / 3)
    assert not world.truth.unfinished()
    world.leader(3).loop.is_paused = True
    with suppress(DkvError):
        await world.call(node, hold, 0.2)
    await asyncio.sleep(reconciler.ORPHANED_S / 5)
    assert not world.truth.unfinished()
    world.leader(3).loop.resume()


@pytest.mark.slow
@story
async def test_a_scan_page_can_be_read_while_its_keys_keep_expiring(world: World, node: str) -> None:
    sessions = [Command(Op.SET, f"s/{number}", "x", ttl_ms=10 * number) for number in range(1, 300)]
    await world.call(node, lambda at, deadline: at.keys.write(sessions, deadline=deadline), 1)
    is_busy = True

    async def move_the_clock(at: Process, deadline: float) -> None:
        while is_busy:
            await at.sharding.routing.local[2].store.write([Command(Op.CLOCK)], deadline=deadline)
            await asyncio.sleep(0.01)

    world.spawn(world.call(world.leader(2).me, move_the_clock, 9))
    scan = Scan("s/", "", 1000, False, False, None, Level.LINEARIZABLE)
    for _ in range(3):
        reply = await world.call(node, lambda at, deadline: at.keys.scan(scan, deadline=deadline), 0.7)
        assert 0 < len(reply.page.rows) < len(sessions)
    is_busy = False


@story
async def test_a_snapshot_read_fails_verification_if_its_key_has_expired_in_the_meantime(
    world: World, node: str
) -> None:
    async def read_around_it(at: Process, deadline: float) -> None:
        snapshot_reads, store = at.sharding.snapshot_reads, at.sharding.routing.local[2].store
        spans = snapshot_reads.spans(Span([FIRST, SECOND]))
        asked = [ReadKeys(group, span.keys, Freshness()) for group, span in spans.items()]
        versions = {
            group: end[0]
            for group, end in (await snapshot_reads.ask_all(asked, tuple[StateVersion, Any], deadline)).items()
        }
        await world.until(lambda: store.time_ms() % SLOT_MS < 5)  # The sweep then comes after the second round.
        request = world.clients.request([world.clients.command(Op.RENEW, FIRST, ttl_ms=1)], has_id=False)
        request.attempts += 1
        await store.write(request.commands, deadline=deadline)
        await asyncio.sleep(0.003)
        await store.write([Command(Op.CLOCK)], deadline=deadline)
        with pytest.raises(SlotMoved):
            await snapshot_reads.verify(spans, versions, Level.LINEARIZABLE, deadline)

    await world.call(world.leader(2).me, read_around_it, 2)


@story
async def test_a_request_that_runs_out_of_time_leaves_no_keys_locked(world: World, node: str) -> None:
    world.profile = replace(world.profile, delay_s=0.03)
    late = 0
    for timeout_ms in range(20, 200, 20):
        commands = [world.clients.command(Op.SET, key) for key in (FIRST, SECOND)]
        world.clients.request(commands, has_id=False).attempts += 1
        try:
            await world.call(
                node, lambda at, until, each=commands: at.keys.write(each, deadline=until), timeout_ms / 1000
            )
        except DkvError:
            late += 1
        await asyncio.sleep(0.7 * reconciler.ORPHANED_S)
        assert not world.truth.unfinished()
    assert late


@pytest.mark.slow
@story
async def test_concurrent_requests_for_the_same_keys_never_deadlock(world: World, node: str) -> None:
    """In a storm a deadline would end such a wait, and no invariant would tell."""
    clients, end = world.clients, world.clock.time + 3
    kinds = (clients.transaction, clients.batch, clients.audit, clients.scan, clients.single, clients.clear)

    async def move() -> None:
        await world.operator.move(MoveOrder(world.rng.randint(1, 3), [slot_of(world.rng.choice(world.keys))]))

    async def keep_at(request: Callable[[], Awaitable[None]]) -> None:
        while world.clock.time < end:
            await request()
            await asyncio.sleep(0.05)

    await asyncio.gather(*map(keep_at, (*kinds, move)))


async def count_at(world: World, node: str, prefix: str, level: Level = Level.LINEARIZABLE) -> int:
    scan = Scan(prefix, "", 1, True, False, None, level)
    return (await world.call(node, lambda at, deadline: at.keys.count(scan, deadline=deadline), 20)).value


def deletion(world: World, node: str, *keys: str) -> Awaitable[Any]:
    request = world.clients.request([world.clients.command(Op.DELETE, key) for key in keys], has_id=False)
    request.attempts += 1
    return world.call(node, lambda at, deadline: at.keys.write(request.commands, deadline=deadline), 5)


@story
async def test_counts_and_folder_listings_wait_for_a_prepared_transaction(world: World, node: str) -> None:
    """All votes are in, so the transaction has happened, and any group may show it."""
    deleting = world.spawn(deletion(world, node, FIRST, SECOND))
    await world.until(lambda: world.truth.groups[2].held and world.truth.groups[3].held, 0.0001)
    world.processes[node].loop.is_paused = True
    other, folders = world.leader(3).me, Scan("k/b", "", 9, True, False, None, Level.LINEARIZABLE, delimiter="0")
    assert await count_at(world, other, SECOND, Level.NONE) == 1
    listing = world.call(other, lambda at, deadline: at.keys.scan(folders, deadline=deadline), 20)
    count, listed = await asyncio.gather(count_at(world, other, SECOND), listing)
    assert (count, listed.page.rows) == (0, [])
    world.processes[node].loop.resume()
    await deleting


@story
async def test_a_count_that_is_retried_at_another_node_still_sees_one_consistent_snapshot(
    world: World, node: str
) -> None:
    keys = ("k/{t}a0", "k/{t}b0")
    await world.operator.move(MoveOrder(2, [slot_of(keys[0])]))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Rows, "count_between", lambda *_: None)
        patch.setattr(pages, "PAGE_NAMES_MAX", 1)
        patch.setattr(long_counts, "PAUSE_S", 2 * ATTEMPT_S)
        counting = world.spawn(count_at(world, world.leader(3).me, "k/{t}"))
        await asyncio.sleep(ATTEMPT_S)
        await deletion(world, world.leader(2).me, *keys)
        assert await counting == 2
