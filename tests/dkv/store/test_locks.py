"""Who waits at the leader for a lock: woken by their own grant, sent on when it leads no more."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
import pytest_asyncio

from dkv.errors import LeadershipLost, NoSpace, UpgradePending
from dkv.kv import features
from dkv.kv.commands import Command, Op
from dkv.kv.locks import lock, renew_lock, unlock
from tests.dkv.membership_stage import member

pytestmark = pytest.mark.asyncio


async def write(inside: Any, *commands: Command) -> Any:
    return await inside.store.write(commands, deadline=inside.soon())


@pytest_asyncio.fixture
async def lock_waiters(inside: Any) -> Any:
    await write(inside, Command(Op.SET, features.KEY, "2"))
    return inside.store.locks()


async def waiting(inside: Any, id: str, seconds: float = 10) -> asyncio.Task[None]:
    await write(inside, lock("jobs", id, 1000, wait_ms=60_000))
    task = asyncio.create_task(inside.store.locks().wait("jobs", id, inside.soon(seconds)))
    await asyncio.sleep(0)
    return task


async def test_a_grant_wakes_whose_it_is(inside: Any, lock_waiters: Any) -> None:
    await write(inside, lock("jobs", "a", 1000))
    tasks = [await waiting(inside, id) for id in ("b", "c")]
    await write(inside, unlock("jobs", "a"))
    await tasks[0]
    assert lock_waiters.get("jobs").holder.id == "b"
    assert (tasks[1].done(), len(lock_waiters)) == (False, 1)
    inside.pass_time(2)  # the holder is dead, and nobody writes: the log hears of the time all the same
    await asyncio.wait_for(tasks[1], 10)
    assert lock_waiters.get("jobs").holder.id == "c"


async def test_patience_ends_without_an_error(inside: Any, lock_waiters: Any) -> None:
    await write(inside, lock("jobs", "a", 100_000))
    await (await waiting(inside, "b", 0.01))
    assert lock_waiters.get("jobs").holder.id == "a"
    assert len(lock_waiters) == 0


async def test_a_deposed_leader_sends_them_on(inside: Any, lock_waiters: Any) -> None:
    await write(inside, lock("jobs", "a", 100_000))
    task = await waiting(inside, "b")
    inside.replica.follow(member(2).identity)
    await inside.turn()
    with pytest.raises(LeadershipLost, match="place in the lock's queue is kept"):
        await task


async def test_not_before_all_members_know_locks(inside: Any) -> None:
    for command in (lock("jobs", "a", 10), Command(Op.RENEW, "k", ttl_ms=5)):
        with pytest.raises(UpgradePending):
            await write(inside, command)


async def test_a_nearly_full_disk_costs_no_holder_the_lock(inside: Any, lock_waiters: Any) -> None:
    (held,) = await write(inside, lock("jobs", "a", 1000))
    inside.storage.free = 500
    inside.pass_time(60)
    await write(inside, Command(Op.DELETE, "k"))
    with pytest.raises(NoSpace):
        await write(inside, lock("other", "a", 1000))
    assert held.found
    await write(inside, renew_lock("jobs", "a", 1000, held.revision), unlock("jobs", "a"))
