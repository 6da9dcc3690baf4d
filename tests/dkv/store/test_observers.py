"""Which observers of the Raft loop run for which change. The clock stands still, so that none is due."""

import pytest
import pytest_asyncio

from dkv.kv import features
from dkv.kv.commands import Command, Op
from dkv.kv.locks import lock, unlock
from dkv.kv.state_machine import KeyValue
from tests.dkv.membership_stage import member
from tests.waiting import until

pytestmark = pytest.mark.asyncio


async def write(inside, *commands):
    await inside.store.write(commands, deadline=inside.soon())


async def group_turn(inside):
    """Run a turn as a message does. ``Inside.turn`` would run all observers."""
    turns = inside.host.turns
    inside.host.wake(inside.replica.group)
    await until(lambda: inside.host.turns > turns)


@pytest_asyncio.fixture
async def rare(inside):
    """The applied index at each run of an observer that does not run for every entry."""
    await write(inside, Command(Op.SET, features.KEY, "2"))
    inside.clock.drift(0, 1e-9)
    await inside.turn()
    indexes = []
    inside.host.now_and_then.append(lambda: indexes.append(inside.replica.applied_index))
    return indexes


async def test_a_users_write_runs_only_the_observers_of_every_entry(inside, rare):
    """The observer of root tokens is one of those."""
    seen = []
    inside.host.after_turn.append(lambda: seen.append(inside.replica.applied_index))
    first = inside.replica.applied_index + 1
    for value in "abc":
        await write(inside, Command(Op.SET, "key", value))
    assert (seen, rare) == ([first, first + 1, first + 2], [])


async def test_each_grant_of_a_lock_wakes_its_waiter_in_the_same_turn(inside, rare):
    woken = []
    await write(inside, lock("jobs", "a", 100_000))
    for holder, waiter in ("ab", "bc"):
        await write(inside, lock("jobs", waiter, 100_000, wait_ms=60_000))
        inside.store.locks().add("jobs", waiter, lambda error, waiter=waiter: woken.append((waiter, error)))
        await write(inside, unlock("jobs", holder))
        assert woken[-1] == (waiter, None)
    assert rare == []


async def test_a_write_of_a_system_row_runs_all_observers_in_its_turn(inside, rare):
    await write(inside, Command(Op.SET, features.KEY, "3"))
    index = inside.replica.applied_index
    await write(inside, Command(Op.SET, "key", "a"))
    assert rare == [index]


async def test_a_snapshot_runs_all_observers_in_its_turn(inside, rare):
    level = inside.replica.machine.feature_level
    inside.replica.machine = KeyValue()
    inside.replica.machine.feature_level = level
    inside.replica.last_index += 10
    await group_turn(inside)
    assert rare == [inside.replica.applied_index]


async def test_a_follower_runs_all_observers_when_it_applies_the_first_entry_of_a_new_leader(inside, rare):
    inside.replica.follow(member(2).identity)
    await group_turn(inside)
    rare.clear()
    inside.replica.follow(member(3).identity)
    inside.replica.last_index += 1
    await group_turn(inside)
    assert rare == [inside.replica.applied_index]


async def test_all_observers_run_as_time_passes(inside, rare):
    inside.clock.drift(0.1, 1e-9)
    await group_turn(inside)
    assert len(rare) == 1
