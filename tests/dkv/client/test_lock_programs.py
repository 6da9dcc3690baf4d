"""Small programs that share a lock object, sorted by the three parts of the rule in the docstring of ``Lock``."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from dkv.client import AsyncLock, BadArgument, Lock, Locked, LockLost
from dkv.client.locking import locks
from dkv.client.locking.locks import Terms
from tests.dkv.client.lock_cluster import TTL_S, Cluster
from tests.system.processes import PATIENCE_S
from tests.waiting import eventually


@pytest.fixture
def cluster(monkeypatch):
    cluster = Cluster()
    monkeypatch.setattr(locks, "now", lambda: cluster.now)
    return cluster


@pytest.fixture
def lock(cluster):
    return Lock(Terms.of("a", TTL_S, PATIENCE_S, ""), cluster.run, None, lambda: cluster)


@pytest.fixture
def async_lock(cluster):
    return AsyncLock(Terms.of("a", TTL_S, PATIENCE_S, ""), cluster.run_async, None, None, lambda: cluster)


def in_thread(work, *arguments):
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(work, *arguments).result()


async def call(work, *arguments):
    result = work(*arguments)
    return await result if asyncio.iscoroutine(result) else result


def in_task(work, *arguments):
    return asyncio.create_task(call(work, *arguments))


def use_once(lock):
    with lock:
        pass


def clean_up(lock):
    if lock.is_held:
        lock.release()


def assert_refused(method):
    with pytest.raises((BadArgument, LockLost), match="share a lock, get `held`"):
        method()


# One user, and no overlap


def test_a_thread_started_by_the_only_holder_sees_the_newest_lock_token(lock):
    use_once(lock)
    with lock as held:
        assert in_thread(lambda: lock.token) == held.token


@pytest.mark.asyncio
async def test_a_long_running_task_of_the_only_holder_sees_the_newest_lock_token(async_lock):
    leads_again = asyncio.Event()

    async def work():
        await leads_again.wait()
        return async_lock.token

    async with async_lock:
        worker = in_task(work)
    async with async_lock as held:
        leads_again.set()
        assert await worker == held.token


# Whoever has entered is served only for its own use


def test_a_former_holder_cannot_release_the_lock_while_another_thread_holds_it(lock):
    lock.acquire()
    lock.release()
    successor = in_thread(lock.acquire)
    clean_up(lock)
    assert_refused(lock.release)
    assert successor.is_held


def test_a_former_holder_sees_the_lock_as_locked_but_not_as_held_while_another_thread_holds_it(lock):
    use_once(lock)
    in_thread(lock.__enter__)
    assert (lock.is_held, lock.locked()) == (False, True)


def test_a_holder_whose_grant_expired_cannot_release_the_next_holders_grant(lock, cluster):
    lock.acquire()
    cluster.expire()
    with pytest.raises(LockLost):
        in_thread(lock.release)
    successor = in_thread(lock.acquire)
    assert_refused(lock.release)
    assert successor.is_held


def test_a_thread_whose_acquire_failed_cannot_release_the_lock(lock):
    held = in_thread(lock.acquire)
    assert not lock.acquire(blocking=False)
    assert_refused(lock.release)
    assert held.is_held


@pytest.mark.asyncio
async def test_a_child_task_whose_acquire_failed_cannot_release_its_parents_lock(async_lock):
    async def child():
        assert not await async_lock.acquire(blocking=False)
        assert_refused(async_lock.release)

    held = await async_lock.acquire()
    await in_task(child)
    assert held.is_held


@pytest.mark.asyncio
@pytest.mark.parametrize("is_blocking", [True, False])
async def test_a_task_started_by_a_former_holder_cannot_use_the_lock_of_the_next_holder(lock, async_lock, is_blocking):
    shared = lock if is_blocking else async_lock
    has_passed_on = asyncio.Event()

    async def late_work():
        await has_passed_on.wait()
        assert not shared.is_held
        assert_refused(shared.check)
        assert_refused(shared.release)

    async def first_holder():
        await call(shared.acquire)
        worker = in_task(late_work)
        await call(shared.release)
        return worker

    worker = await in_task(first_holder)
    await in_task(shared.acquire)
    has_passed_on.set()
    await worker


@pytest.mark.asyncio
async def test_entering_the_result_of_acquire_in_another_thread_makes_the_lock_token_readable_there(lock):
    use_once(lock)
    with in_thread(lock.acquire) as held:
        assert await asyncio.to_thread(lambda: lock.token) == held.token


# Others get no token, and may ask and release until uses overlap


def test_a_thread_that_never_acquired_a_shared_lock_can_read_is_held_but_cannot_call_check(lock):
    in_thread(use_once, lock)
    in_thread(lock.__enter__)
    assert lock.is_held
    assert_refused(lock.check)


@pytest.mark.asyncio
async def test_a_task_that_never_acquired_the_lock_can_call_check_only_during_the_first_acquisition(lock):
    for step in (lock.acquire, lock.check, lock.release, lock.acquire):
        await in_task(step)
    await in_task(assert_refused, lock.check)


def test_a_lock_reacquired_in_a_second_event_loop_can_be_checked_only_through_the_returned_handle(lock):
    asyncio.run(call(use_once, lock))
    held = asyncio.run(call(lock.acquire))
    assert_refused(lock.check)
    held.check()


@pytest.mark.asyncio
async def test_a_lock_acquired_in_one_task_can_be_released_in_another(async_lock, cluster):
    for step in (async_lock.acquire, async_lock.release) * 2:
        await in_task(step)
    assert cluster.released == [1, 2]


@pytest.mark.asyncio
async def test_a_task_can_acquire_and_release_a_blocking_lock_through_to_thread(lock, cluster):
    for step in (lock.acquire, lock.release) * 2:
        await asyncio.to_thread(step)
    assert cluster.released == [1, 2]


def test_a_late_release_through_an_old_handle_does_not_release_the_next_holders_lock(lock):
    """The object cannot tell this timer from a handler that stops the present holder."""
    first = lock.acquire()
    lock.release()
    successor = in_thread(lock.acquire)
    in_thread(clean_up, first)
    assert successor.is_held
    in_thread(clean_up, lock)
    assert not successor.is_held


def test_a_non_holder_cannot_release_the_lock_once_two_threads_have_competed_for_it(lock):
    with ThreadPoolExecutor(1) as thread, lock:
        successor = thread.submit(lock.acquire)
        eventually(lambda: len(lock._entries), 2)
    in_thread(clean_up, lock)
    assert successor.result().is_held


@pytest.mark.asyncio
@pytest.mark.parametrize("raises", [False, True])
async def test_a_task_cannot_release_the_lock_after_failing_to_acquire_it_in_a_worker_thread(cluster, raises):
    lock = Lock(Terms.of("a", TTL_S, 0, ""), cluster.run, None, lambda: cluster)
    held = in_thread(lock.acquire)
    if raises:
        with pytest.raises(Locked):
            await asyncio.to_thread(lock.acquire)
    else:
        assert not await asyncio.to_thread(lock.acquire, blocking=False)
    await asyncio.to_thread(assert_refused, lock.release)
    assert held.is_held


@pytest.mark.parametrize("is_released", [False, True])
def test_a_non_holder_cannot_check_or_release_a_lock_that_was_reacquired_after_expiring(lock, cluster, is_released):
    lost = in_thread(lock.acquire)
    cluster.expire()
    successor = in_thread(lock.acquire)
    if is_released:
        with pytest.raises(LockLost):
            lost.release()
    assert_refused(lock.check)
    assert_refused(lock.release)
    assert successor.is_held


@pytest.mark.parametrize("limit", [{"blocking": False}, {"timeout": 0.01}])
@pytest.mark.parametrize("serve", [in_thread, lambda work: work()], ids=["a thread each", "one scheduler"])
def test_another_thread_can_release_a_contended_lock_only_through_the_handle_from_acquire(lock, cluster, serve, limit):
    for _ in range(2):
        held = serve(lambda: lock.acquire(**limit))
        assert not serve(lambda: lock.acquire(**limit))
        in_thread(assert_refused, lock.release)
        in_thread(held.check)
        in_thread(held.release)
    assert cluster.released == [1, 2]


@pytest.mark.asyncio
async def test_a_child_task_can_release_a_contended_lock_only_through_the_handle_from_acquire(async_lock, cluster):
    held = await async_lock.acquire()
    assert not await in_task(lambda: async_lock.acquire(blocking=False))
    await in_task(async_lock.check)
    await in_task(assert_refused, async_lock.release)
    await in_task(held.release)
    assert cluster.released == [1]
