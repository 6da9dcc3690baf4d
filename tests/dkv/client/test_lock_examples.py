"""The manual's examples of a shared lock run as they are printed."""

import asyncio
import itertools
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import pytest

from dkv.client import AsyncClient, BadArgument, Client
from tests.dkv.client.store import Store
from tests.paths import DOCS
from tests.system.processes import PATIENCE_S


@pytest.fixture
def store():
    yield (node := Store())
    node.stop()


def run_example(words, **names):
    blocks = re.findall(r"```python\n(.*?)```", (DOCS / "python-client.md").read_text(), re.DOTALL)
    [code] = [block for block in blocks if words in block]
    exec(code, names)
    return names


def test_the_backup_example_hands_its_lock_from_a_request_to_a_background_job(store):
    may_end = threading.Event()
    with Client(store.address, PATIENCE_S) as client:
        lock = client.lock("backup", ttl=600)
        names = run_example("def start_backup", lock=lock, print=lambda *_: may_end.wait(PATIENCE_S))
        with names["jobs"]:
            answers = [names["start_backup"]() for _ in range(2)]
            may_end.set()
        assert answers == ["started", "a backup is running"]
        assert (lock.locked(), store.holders) == (False, set())


@pytest.mark.asyncio
async def test_the_web_server_example_serves_more_concurrent_requests_than_it_has_threads(store, monkeypatch):
    monkeypatch.setenv("DKV_NODES", store.address)
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2))
    names = run_example("def exclusive", AsyncClient=AsyncClient)

    async def request():
        async with asynccontextmanager(names["exclusive"])() as held:
            return await asyncio.to_thread(lambda: held.token)

    async with names["async_client"], asyncio.timeout(PATIENCE_S):
        tokens = await asyncio.gather(*(request() for _ in range(60)))
    assert (len(set(tokens)), store.most) == (60, 1)


@pytest.fixture
def two_threads():
    with ThreadPoolExecutor(1) as first, ThreadPoolExecutor(1) as second:
        yield first, second


@pytest.mark.asyncio
async def test_the_executor_example_releases_the_lock_even_if_pool_threads_are_reused(store, two_threads, monkeypatch):
    first, second = two_threads
    threads = itertools.cycle([first, second, second, first])

    def run_in_next_thread(_, function):
        return asyncio.wrap_future(next(threads).submit(function))

    monkeypatch.setattr(asyncio.get_running_loop(), "run_in_executor", run_in_next_thread)
    process_order = run_example("def process_order")["process_order"]
    with Client(store.address, PATIENCE_S) as client:
        lock = client.lock("orders", ttl=600)
        for _ in range(2):
            await process_order(lock)
            assert store.holders == set()


def test_a_rejected_release_points_to_the_upgrade_notes(store, two_threads):
    first, second = two_threads
    with Client(store.address, PATIENCE_S) as client:
        lock = client.lock("orders", ttl=600)
        first.submit(lock.acquire).result().release()
        with (
            second.submit(lock.acquire).result(),
            pytest.raises(BadArgument, match=r"stays held.*docs/python-client\.md"),
        ):
            first.submit(lock.release).result()
