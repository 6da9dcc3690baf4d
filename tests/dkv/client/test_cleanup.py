"""What a client owes the cluster when it leaves is done, whenever its task is cancelled or its thread interrupted."""

import asyncio
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from dkv.client import AsyncClient, Client, cleanup
from tests.dkv.client.cancelling import cancel, finish_cleanups
from tests.waiting import until

from .conftest import Answer

HELD = Answer(body={"name": "jobs", "token": 7, "ttl": 60.0, "waited": 0.0})
GONE = Answer(body={"name": "jobs", "found": True})
PAGE = Answer(body={"items": [{"key": "k", "val": "v", "revision": 1}], "next": "more", "token": "w"})
SILENT = Answer(silent=True)
STREAM_WITHOUT_TOKEN = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n"


@pytest.fixture(autouse=True)
def no_thread_outlives_its_node(node: Any) -> Iterator[None]:
    yield
    finish_cleanups()


def interrupt_once(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """The client's next request gets Ctrl-C before it is sent."""

    def interrupted(send: Any) -> None:
        monkeypatch.undo()
        raise KeyboardInterrupt

    monkeypatch.setattr(type(client._pool), "begin", lambda pool, send, exchanges: interrupted(send))


@pytest.mark.parametrize("again", [False, True], ids=["once", "again and again"])
def test_a_cancelled_lock_release_is_sent_again(node: Any, again: bool) -> None:
    node.script = [HELD, SILENT, GONE]

    async def hold() -> None:
        async with AsyncClient(node.address) as client, client.lock("jobs", ttl=60, timeout=0):
            pass

    async def work() -> None:
        task = asyncio.create_task(hold())
        await asyncio.to_thread(node.wait_for_requests, 2)
        await cancel(task, again=again)
        assert again or len(node.seen) == 3, "a task that is cancelled once ends after its release"

    asyncio.run(work())
    finish_cleanups()
    assert [each.method for each in node.seen] == ["PUT", "DELETE", "DELETE"]
    assert node.seen[1].path == node.seen[2].path


def test_a_lock_release_is_completed_even_if_its_event_loop_ends(node: Any) -> None:
    node.script = [HELD, SILENT, GONE]

    async def hold() -> None:
        async with AsyncClient(node.address).lock("jobs", ttl=60, timeout=0):
            pass

    async def work() -> asyncio.Task[None]:
        task = asyncio.create_task(hold())
        await asyncio.to_thread(node.wait_for_requests, 2)
        return task

    assert asyncio.run(work()).cancelled()
    assert [each.method for each in node.seen] == ["PUT", "DELETE", "DELETE"]


def test_a_waiter_that_is_cancelled_again_and_again_leaves_the_queue(node: Any) -> None:
    node.script = [SILENT, GONE]

    async def work() -> None:
        async with AsyncClient(node.address) as client:
            task = asyncio.create_task(client.lock("jobs").__aenter__())
            await asyncio.to_thread(node.wait_for_requests, 1)
            await cancel(task, again=True)

    asyncio.run(work())
    finish_cleanups()
    assert node.seen[-1].method == "DELETE"


def test_a_lock_is_released_despite_ctrl_c_during_the_release(node: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    node.script = [HELD, GONE]
    with pytest.raises(KeyboardInterrupt), Client(node.address) as client, client.lock("jobs", ttl=60, timeout=0):
        interrupt_once(client, monkeypatch)
    finish_cleanups()
    assert [each.method for each in node.seen] == ["PUT", "DELETE"]


@pytest.mark.parametrize("again", [False, True], ids=["once", "again and again"])
def test_a_cancelled_client_close_still_ends_all_scans_and_connections(node: Any, again: bool) -> None:
    node.script = [PAGE, PAGE, SILENT, PAGE]

    async def work() -> None:
        client = AsyncClient(node.address)
        scans = [client.scan(snapshot=True) for _ in range(2)]
        for scan in scans:
            await anext(scan)
        lease = await client._resources()
        stream = lease.stream()
        task = asyncio.create_task(client.close())
        await asyncio.to_thread(node.wait_for_requests, 3)
        await cancel(task, again=again)
        assert lease.pool.is_closed
        with pytest.raises(ConnectionError, match="the client was closed"):
            await stream.read()

    asyncio.run(work())
    finish_cleanups()
    assert ["last=1" in each.path for each in node.seen] == [False, False, True, True, True]


def test_client_close_ends_open_scans_despite_ctrl_c(node: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    node.script = [PAGE]
    client = Client(node.address)
    next(client.scan(snapshot=True))
    interrupt_once(client, monkeypatch)
    with pytest.raises(KeyboardInterrupt):
        client.close()
    finish_cleanups()
    assert ["last=1" in each.path for each in node.seen] == [False, True]


@pytest.mark.asyncio
@pytest.mark.parametrize("ended_by", ["cancellation", "aclose"])
async def test_a_watch_ended_while_connecting_closes_its_connection(ended_by: str) -> None:
    callers: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.Queue()
    server = await asyncio.start_server(lambda *ends: callers.put_nowait(ends), "127.0.0.1", 0)
    async with server, AsyncClient(f"127.0.0.1:{server.sockets[0].getsockname()[1]}") as client, asyncio.timeout(30):
        watch = client.watch()
        task = asyncio.create_task(watch.__aenter__())
        reader, writer = await callers.get()
        try:
            await reader.readuntil(b"\r\n\r\n")
            if ended_by == "aclose":
                await watch.aclose()
                writer.write(STREAM_WITHOUT_TOKEN + b"id: t\n\n")
                await task
            else:
                writer.write(STREAM_WITHOUT_TOKEN)
                await until(lambda: (link := watch._turns.get().reading.link) is not None and link.is_in_step)
                await cancel(task, again=False)
            assert await reader.read() == b""
        finally:
            writer.close()


def test_the_cleanup_backlog_uses_few_threads_and_drops_expired_work(monkeypatch: pytest.MonkeyPatch) -> None:
    backlog, resume, threads = cleanup.Backlog(), threading.Event(), []

    def work() -> None:
        threads.append(threading.current_thread())
        resume.wait(60)

    for kept_s in [600] * 100 + [0] * 100:
        monkeypatch.setattr(cleanup, "BACKLOG_S_MAX", kept_s)
        backlog.add(work)
    resume.set()
    finish_cleanups()
    assert len(threads) == 100
    assert len(set(threads)) <= cleanup.BACKLOG_THREADS_MAX
