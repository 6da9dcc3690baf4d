"""Who waits at the leader for a lock: woken by their own grant, sent on when it leads no more."""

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


async def waiting(inside: Any, id: str) -> asyncio.Future:
    """Queue for the lock. The future gets what the waiter is woken with."""
    await write(inside, lock("jobs", id, 1000, wait_ms=60_000))
    woken = asyncio.get_running_loop().create_future()
    inside.store.locks().add("jobs", id, woken.set_result)
    return woken


async def test_a_grant_wakes_only_the_waiter_that_got_the_lock(inside: Any, lock_waiters: Any) -> None:
    await write(inside, lock("jobs", "a", 1000))
    first, second = [await waiting(inside, id) for id in ("b", "c")]
    await write(inside, unlock("jobs", "a"))
    assert await first is None
    assert (lock_waiters.get("jobs").holder.id, second.done()) == ("b", False)
    inside.pass_time(2)  # the holder is dead, and nobody writes: the log hears of the time all the same
    assert await asyncio.wait_for(second, 10) is None
    assert lock_waiters.get("jobs").holder.id == "c"


async def test_a_removed_waiter_is_neither_counted_nor_woken(inside: Any, lock_waiters: Any) -> None:
    await write(inside, lock("jobs", "a", 100_000))
    woken = await waiting(inside, "b")
    assert len(lock_waiters) == 1
    lock_waiters.remove("jobs", "b", woken.set_result)
    assert (lock_waiters.get("jobs").holder.id, len(lock_waiters)) == ("a", 0)
    await write(inside, unlock("jobs", "a"))
    assert not woken.done()


async def test_a_deposed_leader_fails_lock_waiters_but_keeps_their_place_in_the_queue(
    inside: Any, lock_waiters: Any
) -> None:
    await write(inside, lock("jobs", "a", 100_000))
    woken = await waiting(inside, "b")
    inside.replica.follow(member(2).identity)
    await inside.turn()
    with pytest.raises(LeadershipLost, match="place in the queue is kept"):
        raise await woken


async def test_lock_and_renew_commands_are_refused_until_all_members_support_them(inside: Any) -> None:
    for command in (lock("jobs", "a", 10), Command(Op.RENEW, "k", ttl_ms=5)):
        with pytest.raises(UpgradePending):
            await write(inside, command)


async def test_a_nearly_full_disk_refuses_new_locks_but_allows_renewal_and_unlock(
    inside: Any, lock_waiters: Any
) -> None:
    (held,) = await write(inside, lock("jobs", "a", 1000))
    inside.storage.free = 500
    inside.pass_time(60)
    await write(inside, Command(Op.DELETE, "k"))
    with pytest.raises(NoSpace):
        await write(inside, lock("other", "a", 1000))
    assert held.found
    await write(inside, renew_lock("jobs", "a", 1000, held.revision), unlock("jobs", "a"))
