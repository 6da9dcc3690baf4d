"""Threads and tasks that share the clients' objects, as they would share a ``threading.Lock`` or an iterator."""

import asyncio
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import partial
from urllib.parse import parse_qsl

import pytest

from dkv.client import AsyncClient, BadArgument, Client, ClientClosed, Locked, LockLost, Retry, Set, Unreachable
from tests.dkv.client.conftest import Answer
from tests.dkv.client.interpreter import run_python
from tests.dkv.client.pretended_fork import as_child
from tests.dkv.client.store import KEYS, Store
from tests.system.processes import PATIENCE_S
from tests.waiting import eventually


@pytest.fixture
def store():
    yield (store := Store())
    store.stop()


@pytest.fixture
def client(store):
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    with Client(store.address, PATIENCE_S) as client:
        yield client
    sys.setswitchinterval(interval_s)


def in_thread(work):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(work).result()


def in_threads(work, seed):
    with ThreadPoolExecutor(6) as pool:
        return list(pool.map(work, [random.Random(seed * 6 + number) for number in range(6)]))


async def in_tasks(work, seed):
    return await asyncio.gather(*(work(random.Random(seed * 6 + number)) for number in range(6)))


def judge_grants(store, lock, grants):
    tokens = [token for token, _ in grants]
    assert tokens == sorted(set(tokens)), "each grant has a greater token"
    assert not any(held.is_held for _, held in grants)
    assert len(lock._entries) == 0
    eventually(lambda: store.holders, set())


@pytest.mark.parametrize("seed", range(2))
def test_threads_sharing_a_lock_object_hold_it_one_at_a_time(store, client, seed):
    lock, inside, grants = client.election("a").campaign(ttl=600), [], []

    def use(held, rng):
        inside.append(held)
        time.sleep(rng.random() / 1000)
        assert (inside, lock.token) == ([held], held.token)
        assert not any(earlier.is_held for _, earlier in grants)
        grants.append((held.token, inside.pop()))

    def work(rng):
        for _ in range(8):
            if rng.random() < 0.5:
                with lock as held:
                    use(held, rng)
            else:
                use(held := lock.acquire(), rng)
                rng.choice([lock, held]).release()

    in_threads(work, seed)
    assert (len(grants), store.most) == (48, 1)
    judge_grants(store, lock, grants)


@pytest.mark.parametrize("seed", range(2))
def test_tasks_of_several_loops_hold_a_shared_lock_one_at_a_time_despite_cancellations(store, seed):
    client, inside, grants = AsyncClient(store.address, PATIENCE_S), [], []
    lock = client.lock("a")

    async def hold(rng):
        async with lock as held:
            inside.append(held)
            try:
                await asyncio.sleep(rng.random() / 1000)
                assert (inside, lock.token) == ([held], held.token)
                grants.append((held.token, held))
            finally:
                inside.pop()

    async def work(rng):
        with suppress(TimeoutError):
            await asyncio.wait_for(hold(rng), rng.random() / 50)
        await hold(rng)

    in_threads(lambda rng: asyncio.run(in_tasks(work, rng.randrange(99))), seed)
    assert len(grants) >= 36
    store.holders.clear()  # This store may grant a cancelled request after its release. A node does not.
    judge_grants(store, lock, grants)


async def acquire_as_another_task(lock):
    await lock.acquire()


def test_any_thread_can_read_the_lock_token_until_a_second_thread_uses_the_lock(client):
    lock = client.lock("a")
    with lock as first:
        assert in_thread(lambda: (lock.token, first.token)) == (1, 1)
    in_thread(lambda: lock.acquire().release())
    with lock as third:
        assert (lock.token, in_thread(lambda: (lock.is_held, third.token))) == (3, (True, 3))
        with pytest.raises(LockLost, match="share a lock, get `held`"):
            in_thread(lock.check)
        with pytest.raises(LockLost):
            first.check()


def test_other_threads_do_not_see_a_lock_handle_as_held_after_it_is_entered_again(client):
    with client.lock("a") as lock:
        pass
    with lock:
        assert (lock.token, in_thread(lambda: lock.is_held)) == (2, False)


@pytest.mark.parametrize("timeout", [0, 0.02])
def test_the_lock_timeout_includes_the_wait_behind_other_users_of_the_same_object(store, client, timeout):
    lock = client.lock("a", timeout=timeout, label="me")

    async def in_loop():
        async with AsyncClient(store.address, PATIENCE_S) as aio, aio.lock("a", timeout=timeout) as held:
            with pytest.raises(Locked, match="timeout="):
                await asyncio.create_task(acquire_as_another_task(held))

    with lock, pytest.raises(Locked, match="timeout=") as refused:
        in_thread(lock.acquire)
    assert refused.value.details["holder"]["label"] == "me"
    asyncio.run(in_loop())
    assert [seen.method for seen in store.seen] == ["PUT", "DELETE"] * 2


def test_time_spent_waiting_for_another_thread_is_deducted_from_the_lock_requests_timeout(store, client):
    lock = client.lock("a", timeout=9)
    with ThreadPoolExecutor(1) as pool, lock:
        pool.submit(lambda: lock.acquire().release())
        eventually(lambda: len(lock._entries), 2)
        time.sleep(0.1)
    assert float(dict(parse_qsl(store.seen[2].path))["wait"]) < 8.95


def test_a_thread_cannot_release_another_threads_grant_by_mistake(client):
    lock = client.lock("a", timeout=0)

    def careless():
        try:
            lock.acquire()
        finally:
            lock.release()

    first = lock.acquire()
    with pytest.raises(BadArgument, match="has not acquired"):
        in_thread(careless)
    in_thread(first.release)
    with lock as second:
        for stray in (first, second, lock):
            with pytest.raises(BadArgument):
                stray.release()
        second.check()


@pytest.mark.asyncio
async def test_the_task_that_calls_acquire_holds_the_lock_even_if_another_task_awaits_it(store):
    async with AsyncClient(store.address, PATIENCE_S) as client:
        lock = client.lock("a")

        async def work(token):
            await asyncio.create_task(lock.acquire())
            assert lock.token == token
            with pytest.raises(BadArgument, match="not reentrant"):
                await lock.acquire()
            with pytest.raises(BadArgument, match="not reentrant"):
                await asyncio.wait_for(lock.acquire(), PATIENCE_S)
            if token > 1:
                assert not await lock.acquire(blocking=False)  # From now on, uses have overlapped.
                with pytest.raises(BadArgument, match="has not acquired"):
                    await asyncio.create_task(release_as_another_task())
            await asyncio.shield(lock.release())

        async def release_as_another_task():
            await lock.release()

        for token in (1, 2):
            await asyncio.create_task(work(token))
        async with lock:
            with pytest.raises(BadArgument, match="not reentrant"):
                await asyncio.wait_for(lock.acquire(), PATIENCE_S)


@pytest.mark.asyncio
async def test_other_threads_see_an_election_as_won_even_if_each_campaign_runs_in_a_new_task(store):
    async with AsyncClient(store.address, PATIENCE_S) as client:
        campaign = client.election("a").campaign(ttl=600)

        async def lead():
            async with campaign:
                return in_thread(lambda: campaign.is_held)

        assert [await asyncio.create_task(lead()) for _ in range(3)] == [True] * 3
        assert not campaign.is_held


def test_a_pool_thread_running_a_second_job_waits_for_the_lock_held_by_the_first_job(client):
    lock = client.lock("a", ttl=600)
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(copy_context().run, lock.__enter__).result()
        second = pool.submit(copy_context().run, lock.__enter__)
        eventually(lambda: len(lock._entries), 2)
        lock.__exit__(None, None, None)
        assert (first.is_held, second.result().token) == (False, 2)
        lock.__exit__(None, None, None)
    assert not lock.locked()


def test_acquire_takes_the_arguments_of_a_threading_lock(store, client):
    lock = client.lock("a", ttl=600, timeout=0)
    with lock.acquire(timeout=-1) as held:
        for refused in (in_thread(partial(lock.acquire, False)), lock.acquire(timeout=0.001)):
            assert (bool(refused), refused.is_held) == (False, False)
            with pytest.raises(Locked), refused:
                pytest.fail("entered without the lock")
            with pytest.raises(BadArgument):
                refused.release()
        assert (bool(held), lock.token, in_thread(lock.locked)) == (True, 1, True)
    assert (lock.locked(), store.holders) == (False, set())
    for wrong in ({"blocking": False, "timeout": 1}, {"timeout": -2}):
        with pytest.raises(BadArgument):
            lock.acquire(**wrong)


def test_acquire_returns_false_if_the_lock_is_taken_and_raises_if_the_cluster_is_unreachable(node, dead_address):
    node.script = [Answer(409, {"error": "Held.", "code": "LOCKED"})]
    with Client(node.address) as client:
        assert not client.lock("a").acquire(blocking=False)
    with Client(dead_address, retry=Retry(1)) as client, pytest.raises(Unreachable):
        client.lock("a").acquire(blocking=False)


@pytest.mark.asyncio
async def test_a_blocking_acquire_raises_instead_of_blocking_the_holders_event_loop(client):
    async def enter():
        lock.acquire()

    with (lock := client.lock("a")), pytest.raises(BadArgument, match="not reentrant"):
        await asyncio.create_task(enter())


@pytest.mark.asyncio
async def test_a_worker_thread_of_the_previous_holder_does_not_see_the_lock_as_held(store):
    async with AsyncClient(store.address, PATIENCE_S) as client:
        lock = client.lock("a", ttl=600)
        first, second = (asyncio.create_task(lock.acquire()) for _ in range(2))
        async with await first:
            worker = copy_context()
            assert in_thread(partial(worker.run, lambda: lock.token)) == 1
        async with await second:
            assert (lock.token, in_thread(partial(worker.run, lambda: lock.is_held))) == (2, False)


GREENLETS = """
import sys
from dkv.client import Client
from gevent import joinall, monkey, sleep, spawn
monkey.patch_all(ssl=False)
client = Client(sys.argv[1], 60)
lock, tokens = client.lock("a"), []
def work():
    with lock as held:
        sleep(0.01)
        assert spawn(lambda: (held.is_held, lock.is_held)).get() == (True, False)
        tokens.append(lock.token)
joinall([spawn(work) for _ in range(5)], raise_error=True)
print(tokens)
client.close()
"""


@pytest.mark.slow
def test_greenlets_sharing_a_lock_object_hold_it_one_at_a_time(store):
    pytest.importorskip("gevent")
    assert (run_python(GREENLETS, store.address), store.most) == ("[1, 2, 3, 4, 5]\n", 1)


def test_closing_the_client_fails_local_lock_waiters_with_client_closed(store, client):
    async def in_loop():
        aio = AsyncClient(store.address, PATIENCE_S)
        async with aio.lock("a") as held:
            waiter = asyncio.create_task(acquire_as_another_task(held))
            await asyncio.sleep(0)
            await aio.close()
            with pytest.raises(ClientClosed):
                await waiter

    with ThreadPoolExecutor(1) as pool, client.lock("a") as lock:
        waiter = pool.submit(lock.acquire)
        eventually(lambda: len(lock._entries), 2)
        client.close()
        assert isinstance(waiter.exception(PATIENCE_S), ClientClosed)
    asyncio.run(in_loop())


def test_a_forked_child_acquires_an_inherited_lock_object_independently_of_the_parent(store, client):
    lock = client.lock("a", timeout=0)
    with lock as parents:
        with as_child() as pid:
            with lock as own:
                assert (own.token, parents.is_held) == (2, False)
            with pytest.raises(LockLost, match="forked"):
                lock.__exit__(None, None, None)
        assert parents.token == 1
    assert dict(parse_qsl(store.seen[1].path))["label"].endswith(f":{pid}")


def test_a_forked_child_can_exit_only_the_lock_blocks_that_it_entered_itself(store, client):
    lock = client.lock("a", timeout=0)
    with lock, as_child():
        own = in_thread(lock.__enter__)
        with pytest.raises(LockLost, match="forked"):
            lock.__exit__(None, None, None)
        assert own.is_held
        in_thread(partial(lock.__exit__, None, None, None))
        assert (own.is_held, len(store.holders)) == (False, 1)


@pytest.mark.parametrize("seed", range(2))
def test_only_one_thread_at_a_time_can_enter_an_ephemeral_key(client, seed):
    key, inside = client.ephemeral("a", "v", ttl=600), []

    def work(rng):
        entered = 0
        for _ in range(30):
            time.sleep(rng.random() / 1000)
            with suppress(BadArgument), key:
                inside.append(rng)
                key.set("w")
                assert inside == [rng]
                entered += bool(inside.pop())
        return entered

    assert sum(in_threads(work, seed)) > 0
    assert not client._renewals._records


def test_threads_share_a_client_a_transaction_a_scan_and_a_watch(client):
    scan, txn, changed = client.keys(), client.txn().then(Set("a", "v")), []

    def work(rng):
        keys = []
        for key in scan:
            assert txn.commit() if rng.random() < 0.2 else client.get(key) == key
            keys.append(key)
        for event in watch:
            changed.append(event.key)
            if len(changed) == len(KEYS):
                watch.close()
        return keys

    with client.watch() as watch:
        assert sorted(key for keys in in_threads(work, 0) for key in keys) == sorted(changed) == KEYS


@pytest.mark.asyncio
async def test_tasks_share_a_client_a_transaction_a_scan_a_watch_and_an_ephemeral_key(store):
    async with AsyncClient(store.address, PATIENCE_S) as client:
        scan, txn, watch, changed = client.keys(), client.txn().then(Set("a", "v")), client.watch(), []
        ephemeral, entered = client.ephemeral("a", "v"), []

        async def work(rng):
            keys = []
            with suppress(BadArgument):
                async with ephemeral:
                    entered.append(rng)
            async for key in scan:
                assert await txn.commit() if rng.random() < 0.2 else await client.get(key) == key
                keys.append(key)
            async for event in watch:
                changed.append(event.key)
                await (watch.aclose() if len(changed) == len(KEYS) else asyncio.sleep(0))
            return keys

        assert sorted(key for keys in await in_tasks(work, 0) for key in keys) == changed == KEYS
        assert len(entered) == 1


# on_lost

WHO = ContextVar("who")


async def stop_work(told):
    await asyncio.sleep(0)
    told.put_nowait(WHO.get())


class Stopper:
    def __init__(self, told):
        self.told = told

    async def __call__(self):
        await stop_work(self.told)


@pytest.mark.asyncio
@pytest.mark.parametrize("make", [lambda told: partial(stop_work, told), lambda told: lambda: stop_work(told), Stopper])
async def test_the_on_lost_callback_can_be_a_coroutine_function(store, make):
    told, store.is_revoked = asyncio.Queue(), True
    WHO.set("the leader")
    async with AsyncClient(store.address, PATIENCE_S) as client:
        held = await client.election("a").campaign(ttl=0.5, timeout=0, on_lost=make(told)).acquire()
        assert await asyncio.wait_for(told.get(), PATIENCE_S) == "the leader"
        with pytest.raises(LockLost):
            await held.release()


@pytest.mark.asyncio
async def test_an_error_in_an_async_on_lost_callback_reaches_the_event_loops_exception_handler(node):
    node.script = [node.script[0], Answer(409, {"error": "No.", "code": "CAS_MISMATCH", "revision": 9})]
    failures = asyncio.Queue()
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: failures.put_nowait(context["exception"]))

    async def fail():
        raise ZeroDivisionError

    async with AsyncClient(node.address, PATIENCE_S) as client, client.ephemeral("a", "v", ttl=0.1, on_lost=fail):
        assert isinstance(await asyncio.wait_for(failures.get(), PATIENCE_S), ZeroDivisionError)


@pytest.mark.parametrize("on_lost", [stop_work, partial(stop_work, None), Stopper(None), "stop", lambda: (yield)])
def test_the_blocking_client_refuses_an_invalid_on_lost_callback_before_sending_anything(store, client, on_lost):
    for take in (partial(client.lock, "a"), client.election("a").campaign, partial(client.ephemeral, "a", "v")):
        with pytest.raises(BadArgument, match="on_lost"):
            take(on_lost=on_lost)
    assert not store.seen
